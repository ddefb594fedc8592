"""Turn a document and a cloud's metadata into a list of changes. Nothing here touches a machine.

The owner's early commands, disks and mounts come first, because homes and files may be on them. The
rest has the order of coreos-cloudinit: hostname, groups, users, passwords, sudo, SSH keys, sshd,
files, Ignition's directories, files and links, update.conf, settings, the network, the firewall,
extensions, units, and commands for units. Scripts and what else needs a running machine come last.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, cast

from proa.machine.cloudconfig.changes import (
    Change,
    ChangePower,
    Frequency,
    Link,
    MountLine,
    PhoneHome,
    PrintMessage,
    RunScript,
    SeedRandom,
    SetHostname,
    SetHosts,
    Stage,
    Storage,
    Trust,
    WriteFile,
)
from proa.machine.cloudconfig.config import Config
from proa.machine.cloudconfig.document import Problem, printable
from proa.machine.cloudconfig.document.assemble import Script
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.values import is_hostname, keys_in
from proa.machine.cloudconfig.keys.names import short_and_full
from proa.machine.cloudconfig.load_config import Inputs as Inputs
from proa.machine.cloudconfig.load_config import load_config
from proa.machine.cloudconfig.plan import access, coreos, files, ostree, workload
from proa.wire.record import dataclass, field, replace

if TYPE_CHECKING:
    from proa.machine.cloudconfig.keys.system import System


@dataclass(frozen=True)
class Plan:
    changes: tuple[Change, ...]
    problems: tuple[Problem, ...]
    refused: bool
    """The document is rejected: of it, only SSH keys and the hostname are applied."""
    needs_network: bool = False
    """The document includes others and there is no network yet: plan again when there is."""
    once: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """What was included once, to keep for this instance."""


def plan_for(inputs: Inputs) -> Plan:
    """Return the plan. It never raises, whatever the bytes are."""
    config, assembled = load_config(inputs)
    refused = inputs.unread or any(problem.level == "error" for problem in assembled.problems)
    waiting = inputs.waiting or assembled.needs_network
    login_only = refused or waiting
    cloud_keys = config.ssh.cloud_keys  # also if the rest of the document does not apply
    for_includes: tuple[Change, ...] = ()
    if refused:
        config = access.login_only(config, assembled.problems)
    elif waiting:
        for_includes = tuple(_for_includes(config, inputs.remembered))
        config = Config()
    hostname, keys, warnings = _from_cloud(inputs.metadata)
    if not cloud_keys:
        keys = ()
    redirected = [user.name for user in config.users if user.ssh_redirect_user]
    if redirected and not keys:
        message = f"ssh_redirect_user of {redirected[0]} has no effect: the cloud has no SSH keys"
        warnings.append(Problem("warning", message))
    network, network_problems = _network(inputs.metadata)
    # A typo must not lock its author out. On a copied disk, the keys belong to another machine.
    keep = (login_only or assembled.may_lack_access) and not inputs.copied
    applied = () if keep else inputs.remembered
    system = config.system
    instance_id = inputs.metadata.instance_id
    early = tuple(_early_changes(system, config.proa.storage, instance_id))
    shares = [change for change in early if isinstance(change, MountLine) and change.is_nfs]
    changes = (
        *(for_includes if login_only else files.proxy(config, applied)),
        *(() if login_only else _scripts(assembled.boothooks, "local", instance_id)),
        *(change for change in early if change not in shares),
        *_names(config, hostname),
        *access.accounts(config, applied),
        *access.authorized_keys(config, keys, inputs, keep=keep),
        *access.sshd(config.ssh, set(applied), inputs.copied),
        *config.proa.directories,
        *files.in_order(config.write_files),
        *config.proa.links,
        *coreos.service_files(config, inputs.metadata),
        *(system.settings if system else ()),
        *network,
        *(() if login_only else files.firewall(config, inputs.document, applied)),
        *workload.extensions(
            config, () if login_only else assembled.scripts, inputs.document, applied
        ),
        *shares,  # they wait for the download of their extension, which must begin first
        *workload.after_extensions(config, coreos.unit_changes(config)),
        *workload.enrolment(config, applied),
        *workload.kubernetes(config, applied),
        *workload.cluster(config, applied),
        *workload.declare_containers(config, inputs.document, applied),
        *workload.declare_apps(config, inputs.document, applied),
        *workload.kernel_arguments(config, inputs.document, applied),
        *(() if login_only else _scripts(assembled.scripts, "final", instance_id)),
        *(_final_changes(system, instance_id) if system else ()),
    )
    binds, bind_warnings = ostree.second_names(changes, assembled)
    changes = (*binds, *changes)
    warnings += bind_warnings
    if any(map(_may_reboot, changes)):
        from proa.machine.cloudconfig.plan import reboots  # few documents have such a word

        warnings += reboots.warnings(changes, assembled.root)
        changes = tuple(reboots.without_loops(changes))
    problems = (*assembled.problems, *warnings, *network_problems)
    return Plan(files.without_replaced(changes), problems, refused, waiting, assembled.once)


def _may_reboot(change: Change) -> bool:
    words = (b"reboot", b"poweroff", b"halt", b"shutdown", b"kexec", b"sysrq", b"init 0", b"init 6")
    return isinstance(change, RunScript | WriteFile) and any(w in change.content for w in words)


def _for_includes(config: Config, applied: tuple[str, ...]) -> Iterator[Change]:
    """Set the proxy and the authorities with which the rest of a document is downloaded."""
    yield from files.proxy(config, ())
    # Only the first time: the rest may add authorities, which each boot would then remove.
    if config.system and Trust.identity not in applied:
        yield from (change for change in config.system.settings if isinstance(change, Trust))


def _from_cloud(metadata: Metadata) -> tuple[str, tuple[str, ...], list[Problem]]:
    warnings: list[Problem] = []
    hostname = metadata.hostname.strip()
    if hostname and not is_hostname(hostname):
        name = printable(hostname)
        warnings.append(Problem("warning", f'metadata: "{name}" is not a valid hostname; ignored'))
        hostname = ""
    keys, invalid = keys_in("\n".join(metadata.ssh_keys))
    if invalid:
        warnings.append(Problem("warning", "metadata: a public SSH key is invalid; ignored"))
    return hostname, keys, warnings


def _network(metadata: Metadata) -> tuple[tuple[WriteFile, ...], tuple[Problem, ...]]:
    """Return the files for the network that the cloud describes, and its problems.

    They are in /run, so that nothing of an older description remains.
    """
    if metadata.network is None:
        return (), ()
    from proa.machine.cloudconfig.network import forms  # most machines use DHCP

    kind, data = metadata.network
    texts, problems = forms.read(cast(forms.Form, kind), data)
    problems = tuple(replace(p, message=f"the cloud's network: {p.message}") for p in problems)
    return tuple(WriteFile(f"/run/{path}", text.encode()) for path, text in texts.items()), problems


def _names(config: Config, cloud_hostname: str) -> Iterator[Change]:
    name, fqdn = short_and_full(config.names, cloud_hostname)
    if name and not config.names.preserve:
        yield SetHostname(name)
    if config.names.hosts:
        yield SetHosts(config.names.hosts, name, fqdn)


def _scripts(scripts: Iterable[Script], stage: Stage, instance_id: str) -> Iterator[Change]:
    for script in scripts:
        frequency = cast(Frequency, script.frequency.removeprefix("per-"))
        yield RunScript(script.name, script.content, frequency, stage, instance_id)


def _early_changes(
    system: System | None, storage: Storage | None, instance_id: str
) -> Iterator[Change]:
    if system is None:
        yield from [storage] if storage else []
        return
    if system.bootcmd:
        yield RunScript("bootcmd", system.bootcmd, "boot", "local", instance_id)
    if system.seed:
        yield SeedRandom(system.seed)
    yield from system.disks.changes(storage)
    if system.timezone:
        zone = f"../usr/share/zoneinfo/{system.timezone}"
        yield Link("/etc/localtime", zone, overwrite=True)


def _final_changes(system: System, instance_id: str) -> Iterator[Change]:
    if system.runcmd:
        yield RunScript("runcmd", system.runcmd, "instance", "final", instance_id)
    if system.home:
        yield PhoneHome(system.home, instance_id)
    if system.message:
        yield PrintMessage(system.message)
    if system.power:
        yield ChangePower(system.power, instance_id)
