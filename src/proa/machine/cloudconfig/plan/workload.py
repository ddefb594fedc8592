"""Plan what Proa's own services manage: cluster, containers, extensions, kernel arguments."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from proa.machine import apps, containers, update
from proa.machine.cloudconfig.absent import instead_of_unit, lists
from proa.machine.cloudconfig.changes import (
    CLUSTER_CONF,
    Change,
    CommandUnit,
    CommandUnits,
    EnableUnit,
    RemoveFile,
    WriteFile,
)
from proa.machine.cloudconfig.config import Config
from proa.machine.cloudconfig.document.assemble import Script
from proa.machine.cloudconfig.plan.files import settings_file
from proa.machine.system import KUBERNETES_CONF, NAMES_ADDRESS
from proa.wire.record import replace

CLUSTER_SERVICE = "proa-cluster.service"
DOCKER_CONF = "/etc/docker/daemon.json"


def cluster(config: Config, applied: Collection[str]) -> Iterator[Change]:
    """Let the machine join a cluster. Its service stops at the next boot without these settings."""
    settings = config.proa.cluster
    lines = (f'{name}="{value}"' for name, value in settings)
    yield from settings_file(CLUSTER_CONF, lines, applied, mode=0o600)
    for service in config.proa.services:
        import shlex  # few documents have services

        pairs = {name.upper(): getattr(service, name) for name in ("port", "unit", "check", "keep")}
        text = "".join(f"{name}={shlex.quote(value)}\n" for name, value in pairs.items() if value)
        yield WriteFile(f"/etc/proa/services/{service.name}", text.encode())
    if settings:
        if not any(file.path == DOCKER_CONF for file in config.write_files):
            # Docker copies the host's DNS servers, which do not know the cluster's services.
            dns = f'{{"dns": ["{NAMES_ADDRESS}"]}}\n'
            yield WriteFile(DOCKER_CONF, dns.encode(), overwrite=False)
        listener = f"[Resolve]\nDNSStubListenerExtra={NAMES_ADDRESS}\n"
        yield WriteFile("/etc/systemd/resolved.conf.d/20-proa-cluster.conf", listener.encode())
        yield EnableUnit(CLUSTER_SERVICE)
        yield CommandUnit(CLUSTER_SERVICE, "start", files=(CLUSTER_CONF,))


def kubernetes(config: Config, applied: Collection[str]) -> Iterator[Change]:
    """Enable the extension, whose service joins Kubernetes."""
    settings = config.proa.kubernetes
    lines = (f'{name}="{value}"' for name, value in settings)
    yield from settings_file(KUBERNETES_CONF, lines, applied)
    if settings:
        from proa.wire.kubernetes import extension  # few documents need it

        # After an upgrade, the file names a later version.
        name = f"{extension(dict(settings)['VERSION'])}\n".encode()
        yield WriteFile(update.KUBERNETES_EXTENSION, name, overwrite=False)
        yield CommandUnit(update.EXTENSIONS_SERVICE, "start")
        # It closes etcd's port for local programs.
        yield CommandUnit(CLUSTER_SERVICE, "start", files=(KUBERNETES_CONF,))
    elif f"file:{KUBERNETES_CONF}" in applied:
        yield RemoveFile(update.KUBERNETES_EXTENSION)


def enrolment(config: Config, applied: Collection[str]) -> Iterator[Change]:
    """Save the token with which the machine enrols on the update server."""
    path = update.ENROL_TOKEN
    token = config.proa.enrol_token
    if token:
        yield WriteFile(path, f"{token}\n".encode(), 0o600)
    elif f"file:{path}" in applied and not any(file.path == path for file in config.write_files):
        yield RemoveFile(path)


def declare_containers(config: Config, document: str, applied: Collection[str]) -> Iterator[Change]:
    """Declare the containers. Their service starts, changes and stops them."""
    path = f"{containers.DECLARED}/{document}.json"
    if config.proa.containers:
        from proa.machine.containers.container import dump

        yield WriteFile(path, dump(config.proa.containers), 0o600)
    elif f"file:{path}" in applied:
        yield RemoveFile(path)
    else:
        return
    yield CommandUnit(containers.SERVICE, "start", files=(path,))


def declare_apps(config: Config, document: str, applied: Collection[str]) -> Iterator[Change]:
    """Declare the applications. Their service deploys and stops them."""
    path = f"{apps.DECLARED}/{document}.json"
    if config.proa.apps:
        from proa.machine.apps.declaration import dump

        yield WriteFile(path, dump(config.proa.apps), 0o600)
    elif f"file:{path}" in applied:
        yield RemoveFile(path)
    else:
        return
    yield CommandUnit(apps.SERVICE, "start", files=(path,))


def extensions(
    config: Config, scripts: Iterable[Script], document: str, applied: Collection[str]
) -> Iterator[Change]:
    """Enable the extensions of the document, and docker compose if a command needs it."""
    commands = b"".join(script.content for script in scripts)
    if config.system and config.system.runcmd:
        commands += config.system.runcmd
    names = {*config.extensions}
    if b"compose" in commands:  # most documents do not need the module below
        from proa.machine.cloudconfig.keys.commands import uses_compose

        names |= {"compose"} if uses_compose(commands.decode("utf-8", "replace")) else set()
    path = f"{update.EXTENSIONS}/{document}"
    if names:
        yield WriteFile(path, "".join(f"{name}\n" for name in sorted(names)).encode())
    elif f"file:{path}" in applied:
        yield RemoveFile(path)
    else:
        return
    for unit in config.nfs_units:
        after = f"[Unit]\nAfter={update.EXTENSIONS_SERVICE}\n"
        yield WriteFile(f"/etc/systemd/system/{unit}.d/10-proa-extension.conf", after.encode())
    yield CommandUnit(update.EXTENSIONS_SERVICE, "start")


def after_extensions(config: Config, changes: Iterable[Change]) -> Iterator[Change]:
    """Move changes to the units of extensions to the final stage, which waits for the download."""
    advice = set(map(lists.extension, config.extensions))
    for change in changes:
        match change:
            case EnableUnit(name) | CommandUnit(name) if instead_of_unit(name) in advice:
                yield replace(change, stage="final")
            case CommandUnits(commands):
                late = [command for command in commands if instead_of_unit(command.name) in advice]
                if early := tuple(command for command in commands if command not in late):
                    yield replace(change, commands=early)
                yield from after_extensions(config, late)
            case _:
                yield change


def kernel_arguments(config: Config, document: str, applied: Collection[str]) -> Iterator[Change]:
    """Declare the kernel arguments. The reboot manager tries them if they are new."""
    path = f"{update.KERNEL_ARGUMENTS}/{document}"
    if words := config.proa.kernel_arguments:
        yield WriteFile(path, "".join(f"{word}\n" for word in words).encode())
    elif f"file:{path}" in applied:
        yield RemoveFile(path)
    else:
        return
    yield CommandUnit("proa-kernel-arguments.service", "start")
