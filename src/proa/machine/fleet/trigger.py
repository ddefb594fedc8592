"""Start ``upkeep/effects.py`` in a separate process, because it imports the callers."""

from __future__ import annotations

from proa.machine.system.machine import UNCONFINED, System

PROGRAM = "/usr/lib/proa/fleet"


def apply(system: System) -> None:
    """Return when the machine matches its map, or raise :class:`MachineError`.

    The caller must not hold a lock that an effect waits for.
    """
    if system.path(PROGRAM).exists():  # release 0.3.0 lacks it
        system.output(*UNCONFINED, "--property=DefaultDependencies=no", PROGRAM)


def apply_soon(system: System) -> None:
    """Let the machine match its map, without waiting. The minutely run repeats a failed attempt."""
    options = ("--quiet", "--collect", "--no-block", "--description=Apply the fleet's map")
    system.run(["systemd-run", *options, PROGRAM], 60)
