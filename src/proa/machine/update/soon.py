"""Bring the next update check forward: the program of ``proa-update-soon.service``."""

from __future__ import annotations

from proa.machine.system.machine import system_from_environment
from proa.machine.update import pace, settings


def main() -> int:
    """Check in a few seconds, unless updates are off or the owner has set their schedule."""
    system = system_from_environment()
    if settings.read(system).server != settings.DISABLED:
        pace.follow(system, pace.SHORTEST, once=True)
    return 0
