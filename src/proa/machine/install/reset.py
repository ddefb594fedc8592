"""Reset a machine to the state of its first boot.

The files are deleted at the next boot, before the root file system is used: see
``os/rootfs/usr/lib/proa/reset``.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.update.state import Store

MARK = "/.reset"

# The configuration that the machine had at its first boot.
_CONFIGURATION = (
    "/var/lib/proa/seed",
    "/var/lib/cloud/seed",
    "/var/lib/coreos-install",
    "/var/lib/coreos-vagrant",
)


def remaining(system: System, keep: Sequence[str]) -> list[str]:
    """Return which files on the root file system remain, or raise :class:`MachineError`.

    ``keep`` are paths, and can have wildcards.
    """
    if Store(system).load().candidate is not None:
        message = "an update is staged or not committed yet"
        raise MachineError(Code.ON_TRIAL, message, "reboot, and wait until it is committed")
    kept = [Path(path) for path in _CONFIGURATION]
    for pattern in keep:
        if not pattern.startswith("/") or not pattern.strip("/"):
            raise MachineError(Code.USAGE, f"{pattern!r} is not the absolute path of a file")
        matches = list(system.root.glob(pattern.strip("/")))
        if not matches:
            raise MachineError(Code.USAGE, f"there is no {pattern}")
        # If a path leads through a link, keep what it leads to.
        for path in {*matches, *(link.resolve() for link in matches)}:
            if path.is_relative_to(system.root):
                kept.append(Path("/", path.relative_to(system.root)))
    return [_stored(str(path)) for path in kept]


def at_next_boot(system: System, kept: Sequence[str]) -> None:
    """Delete all files at the next boot, except these."""
    # `find` compares them as patterns.
    lines = (re.sub(r"([\\*?[])", r"\\\1", path) for path in kept)
    system.files.replace(system.path(MARK), "".join(f"{line}\n" for line in lines).encode())


def _stored(path: str) -> str:
    """Return where a file is on the root file system: /etc has its own directory for changes."""
    return f"/.etc/upper{path.removeprefix('/etc')}" if path.startswith("/etc/") else path
