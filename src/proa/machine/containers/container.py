"""A container that the cloud-config declares, and the files with which systemd runs it."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from typing import Any

from proa.machine.system.unitfile import command_word
from proa.wire.record import asdict, dataclass, field, fields, replace

STATE = "/var/lib/proa/containers"
"""Directory with a directory for each container that systemd runs."""

HEALTH_SECONDS = 60

_DOCKER_STOPPED = 254
"""Exit status of os/attach.c if Docker has stopped. The container may still run."""


@dataclass(frozen=True)
class Container:
    """``image`` is a name for Docker, or the path or URL of an archive."""

    name: str
    image: str
    sha256: str = ""
    engine: str = "docker"
    ports: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    env: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    secrets: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    """Files in /run/secrets. Those without a value are credentials of the machine."""
    command: tuple[str, ...] = field(default=(), repr=False)
    options: tuple[str, ...] = field(default=(), repr=False)
    restart: str = "always"
    pull: str = "missing"
    """Empty in a declaration that leaves it to the machine's default."""
    health_check: tuple[str, ...] | str = field(default="", repr=False)
    """A list of words, or a text for /bin/sh."""
    health_timeout: int = HEALTH_SECONDS
    memory: str = ""
    cpus: str = ""
    processes: str = ""
    cloud_metadata: bool = False
    """Whether it can reach the cloud's metadata service."""
    service: str = ""
    """Its name in the cluster, with the port if it has several."""
    keep: str = ""
    """How many machines must keep running the service while others reboot."""

    @property
    def is_archive(self) -> bool:
        return self.image.startswith(("/", "http://", "https://"))

    @property
    def has_init(self) -> bool:
        """Whether systemd-nspawn runs it, with an init system of its own."""
        return self.engine == "nspawn"

    @property
    def unit(self) -> str:
        if self.has_init:
            return f"systemd-nspawn@{self.name}.service"
        return f"container-{self.name}.service"

    @property
    def image_name(self) -> str:
        """The name that Docker knows the image by."""
        if not self.is_archive:
            return self.image
        from hashlib import sha256  # most images come from a registry

        return f"archive:{sha256(f'{self.image} {self.sha256}'.encode()).hexdigest()[:16]}"

    @property
    def health_command(self) -> str:
        """The health check as a command for a shell."""
        check = self.health_check
        return check if isinstance(check, str) else shlex.join(check)


def dump(containers: tuple[Container, ...]) -> bytes:
    """Return declarations as JSON, without default values. That of ``pull`` is not known here."""
    values = [
        {**plain(container), "pull": container.pull}
        if container.pull
        else plain(replace(container, pull="missing"))
        for container in containers
    ]
    return f"{json.dumps(values, indent=1)}\n".encode()


def plain(container: Container) -> dict[str, Any]:
    """Return a container as a dictionary, without default values."""
    defaults = {item.name: item.default for item in fields(Container)}
    return {name: v for name, v in asdict(container).items() if v != defaults[name]}


def load(value: Mapping[str, Any]) -> Container:
    """Return the container that :func:`plain` has described, maybe in a newer version of Proa."""
    field_names = {item.name for item in fields(Container)}
    return Container(**{name: _tuples(v) for name, v in value.items() if name in field_names})


def _tuples(value: Any) -> Any:
    return tuple(_tuples(item) for item in value) if isinstance(value, list) else value


# --- Files --------------------------------------------------------------------------------------


def unit_files(container: Container) -> dict[str, str]:
    """Return the files that describe the container for systemd, by path."""
    if container.has_init:
        unit = f"/etc/systemd/system/{container.unit}.d/proa.conf"
        return {
            f"/etc/systemd/nspawn/{container.name}.nspawn": _nspawn_settings(container),
            unit: _nspawn_drop_in(container),
        }
    return {f"/etc/systemd/system/{container.unit}": _docker_unit(container)}


def secret_files(container: Container) -> dict[str, str]:
    """Return the files that only root can read, by path."""
    directory = f"{STATE}/{container.name}"
    contents = {f"{directory}/secrets/{name}": value for name, value in container.secrets if value}
    if container.env:
        contents[f"{directory}/env"] = "".join(f"{name}={value}\n" for name, value in container.env)
    return contents


def _credentials(container: Container) -> list[str]:
    directory = f"{STATE}/{container.name}/secrets"
    return [
        f"LoadCredential={name}:{directory}/{name}" if value else f"ImportCredential={name}"
        for name, value in container.secrets
    ]


_HEAD = "# Written by proa-containers from proa.containers in a cloud-config."


def _docker_unit(container: Container) -> str:
    """systemd starts, restarts and stops the container, which runs in the foreground.

    Each value of the document is one quoted word of the command line.
    """
    name = container.name
    image = container.image_name
    words = (name, *docker_options(container), image, *container.command)
    # "-": without a network, the image from an earlier boot is used.
    pull = f"ExecStartPre=-/usr/bin/docker pull --quiet {command_word(image)}"
    return _lines(
        _HEAD,
        "[Unit]",
        f"Description=Container {name}",
        # "Wants", so that it keeps running when Docker restarts.
        "Wants=docker.service network-online.target",
        "After=docker.service network-online.target",
        # Keep trying, even if a registry is down for an hour.
        "StartLimitIntervalSec=0",
        "",
        "[Service]",
        "Type=notify",
        "NotifyAccess=all",
        "Environment=HOME=/root",  # for Docker's logins to registries
        "TimeoutStartSec=15min",
        *_credentials(container),
        *([pull] if container.pull == "always" else ()),
        f"ExecStart=/usr/lib/proa/run-container {' '.join(map(command_word, words))}",
        # "-": after a program has ended, there is nothing to stop.
        f"ExecStop=-/usr/lib/proa/run-container --stop {command_word(name)}",
        f"Restart={container.restart}",
        f"RestartForceExitStatus={_DOCKER_STOPPED}",
        "RestartSec=5s",
        "",
        "[Install]",
        "WantedBy=multi-user.target",
    )


def docker_options(container: Container) -> list[str]:
    """Return the options for `docker run`."""
    options = [
        f"--label={label}={value}"
        for label, value in (("proa.service", container.service), ("proa.keep", container.keep))
        if value
    ]
    if container.pull == "never" or container.is_archive:
        options.append("--pull=never")
    if container.env:
        options.append(f"--env-file={STATE}/{container.name}/env")
    if container.health_check:
        # Check often until it is healthy for the first time.
        start = (f"--health-start-period={container.health_timeout}s", "--health-start-interval=2s")
        options += [f"--health-cmd={container.health_command}", *start]
    for option, value in (
        ("memory", container.memory),
        ("cpus", container.cpus),
        ("pids-limit", container.processes),
        ("network", "cloud-metadata" if container.cloud_metadata else ""),
    ):
        if value:
            options.append(f"--{option}={value}")
    options += [f"--publish={port}" for port in container.ports]
    options += [f"--volume={volume}" for volume in container.volumes]
    return [*options, *container.options]


def _nspawn_settings(container: Container) -> str:
    binds = []
    for volume in container.volumes:
        source, target, *how = volume.split(":")
        # "idmap": root in the container owns the files that root owns here.
        kind = "BindReadOnly" if "ro" in how else "Bind"
        binds.append(f"{kind}={source}:{target}:idmap")
    if container.secrets:
        binds.append(f"BindReadOnly=/run/proa-containers/{container.name}/secrets:/run/secrets")
    return _lines(
        _HEAD,
        "[Exec]",
        "PrivateUsers=pick",
        "",
        "[Network]",
        "VirtualEthernet=yes",
        *(f"Port={_nspawn_port(port)}" for port in container.ports),
        "",
        "[Files]",
        *binds,
    )


def _nspawn_port(port: str) -> str:
    """Translate 53:5353/udp to udp:53:5353."""
    numbers, _, protocol = port.partition("/")
    return f"{protocol or 'tcp'}:{numbers}"


def _nspawn_drop_in(container: Container) -> str:
    cpus = f"CPUQuota={100 * float(container.cpus):g}%" if container.cpus else ""
    limits = (("MemoryMax", container.memory), ("TasksMax", container.processes))
    secrets = "ExecStartPre=/usr/lib/proa/run-container --secrets " + command_word(container.name)
    return _lines(
        _HEAD,
        "[Service]",
        f"Restart={container.restart}",
        *(f"{name}={value}" for name, value in limits if value),
        *filter(None, [cpus]),
        *_credentials(container),
        *([secrets] if container.secrets else ()),
    )


def _lines(*lines: str) -> str:
    return "".join(f"{line}\n" for line in lines)
