"""Requests to reboot all machines of a group. The clocks of the machines may differ by any time.

Each request has a higher number than those before it, so nobody can store an old one again. The
request that a machine finds at its first contact after a boot counts as done by that boot.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass

from proa.machine.cluster import group, joining, machines
from proa.machine.cluster.etcd import Etcd
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System

_LAST = f"{joining.DIRECTORY}/reboot"
_FOLLOWING = "/run/proa/reboot-group"
"""The group whose requests this machine has read since its boot."""


@dataclass(frozen=True)
class RebootRequest:
    """``time`` is its number. For older releases, it is at least the seconds since 1970."""

    group: str
    by: str
    time: int


def key(name: str) -> str:
    """Return the key with the signed request for a group."""
    return f"{group.GROUPS}{name}/reboot"


async def request(system: System, etcd: Etcd, name: str, by: str) -> None:
    """Let all machines of a group reboot, one after another."""
    entry = await etcd.get(key(name))
    previous = _opened(system, name, entry.value) if entry else None
    seen = await machines.highest(etcd, name, "reboot_request", below=1 << 40)
    number = max(int(system.now()), seen + 1, previous.time + 1 if previous else 0)
    await etcd.put(key(name), joining.sign(system, asdict(RebootRequest(name, by, number))))


def accept(system: System, name: str, signed: str) -> str:
    """Return who wants this machine to reboot, once for each request, or ""."""
    reboot_request = _opened(system, name, signed) if signed else None
    by = ""
    if reboot_request is not None and reboot_request.time > last(system):
        system.files.replace(system.path(_LAST), str(reboot_request.time))
        by = reboot_request.by if system.text(_FOLLOWING) == name else ""
    system.path(_FOLLOWING).write_text(name)
    return by


def last(system: System) -> int:
    """Return the number of the last request that this machine has seen, or 0."""
    text = system.text(_LAST)
    return int(text) if text.isdecimal() else 0


def _opened(system: System, name: str, signed: str) -> RebootRequest | None:
    try:
        reboot_request = RebootRequest(**joining.verify(system, signed))
    except (MachineError, ValueError, TypeError):
        return None
    return reboot_request if reboot_request.group == name else None
