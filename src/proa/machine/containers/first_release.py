"""Units of declared containers on machines that come from the first release.

That release runs whatever unit it finds after a rollback, and has no /usr/lib/proa/run-container.
So these machines keep its units, byte for byte.
"""

from __future__ import annotations

import hashlib

from proa.machine.containers import DECLARED
from proa.machine.containers.container import Container, docker_options
from proa.machine.system import defaults
from proa.machine.system.machine import System
from proa.machine.system.unitfile import command_word
from proa.wire.record import replace

_HEAD = "# Made at boot from the cloud-config of this machine: proa.containers."


def applies(system: System, container: Container) -> bool:
    """Return whether the container gets such a unit. Secrets need the current one."""
    return defaults.is_kept(system, "containers") and not (container.has_init or container.secrets)


def env_file(container: Container) -> str:
    return f"{DECLARED}/{container.name}.env"


def unit(container: Container) -> str:
    """Return the text of the container's unit."""
    name = command_word(container.name)
    image = command_word(container.image_name)
    run = ["--pull=never"] if container.pull == "never" else []
    run += ["--rm", "--name", name]
    for option, values in (
        ("--env-file", (env_file(container),) if container.env else ()),
        ("--publish", container.ports),
        ("--volume", container.volumes),
    ):
        run += [f"{option} {command_word(value)}" for value in values]
    others = docker_options(replace(container, env=(), ports=(), volumes=(), pull="missing"))
    run += map(command_word, (*others, container.image_name, *container.command))
    pull = f"ExecStartPre=-/usr/bin/docker pull --quiet {image}\n"
    return f"""\
{_HEAD}
[Unit]
Description=Container {container.name}
Requires=docker.service
After=docker.service network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
Type=exec
TimeoutStartSec=15min
ExecStartPre=-/usr/bin/docker rm --force {name}
{pull if container.pull == "always" else ""}\
ExecStart=/usr/bin/docker run {" ".join(run)}
ExecStop=/usr/bin/docker stop {name}
Restart={container.restart}
RestartSec=5s
SuccessExitStatus=130 143

[Install]
WantedBy=multi-user.target
"""


def has_written(system: System, path: str, text: str, mode: int) -> bool:
    """Return whether the first release wrote this file. Any difference is then an owner's edit."""
    if not system.path(path).exists() or "/usr/lib/proa/run-container" in system.text(path):
        return False
    other_mode = () if mode == 0o644 else (("mode", mode),)
    change = ("WriteFile", ("path", path), ("content", text.encode()), *other_mode)
    fingerprint = hashlib.sha256(repr(change).encode()).hexdigest()
    return fingerprint in system.text("/var/lib/proa/cloudinit.json")
