"""Describe the mirror and the encryption of the system's disks."""

from __future__ import annotations

from proa.machine.boot import mirror
from proa.machine.system.machine import System


def problem(system: System) -> str:
    """Return what is wrong with the system's disks, or ""."""
    return system.text(f"{mirror.STATE}/problem")
