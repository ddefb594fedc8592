"""What the updater needs to know about a second disk. ``machine/disks`` does the work."""

from __future__ import annotations

from proa.machine.system.machine import UNCONFINED, System

STATE = "/run/proa-mirror"
"""Exists if the system is on mirrored disks."""


def is_mirrored(system: System) -> bool:
    return system.path(STATE).exists()


def source(system: System) -> str:
    """Return the name of the disk that gets all changes first, or "" without a mirror."""
    return system.text(f"{STATE}/source")


def follow(system: System) -> None:
    """Copy changes of the slots and of the ESP to the other disk.

    A failure only degrades the mirror: the copy is repeated later.
    """
    if is_mirrored(system):
        system.run([*UNCONFINED, "--", "/usr/lib/proa/disks", "changed"], 1800)
