"""Run the programs that prepare a reboot, and those that undo the preparation."""

from __future__ import annotations

from proa.machine.health import checks
from proa.machine.system.machine import System

BEFORE = ("/usr/lib/proa/pre-reboot.d", "/etc/proa/pre-reboot.d")
AFTER = ("/usr/lib/proa/post-reboot.d", "/etc/proa/post-reboot.d")
DUE = "/var/lib/proa/post-reboot"
"""Exists until the programs in post-reboot.d have succeeded. It has the boot's ID, and the kind."""

_UNIT = "proa-reboot-hook"


def before(system: System, seconds: int, *, is_quiet: bool) -> str:
    """Run pre-reboot.d, and return why a program prevents the reboot, or ""."""
    kind = "quiet" if is_quiet else "full"
    if checks.programs_in(system, AFTER):
        system.files.replace(system.path(DUE), f"{system.boot_id} {kind}\n")
    return _run(system, BEFORE, seconds, kind)


def are_due(system: System) -> bool:
    return system.path(DUE).exists()


def has_rebooted(system: System) -> bool:
    """Return whether post-reboot.d is due, and the reboot has happened."""
    return are_due(system) and not system.text(DUE).startswith(f"{system.boot_id} ")


def after(system: System, seconds: int) -> str:
    """Run post-reboot.d if it is due, and return why a program has failed, or ""."""
    if not are_due(system):
        return ""
    kind = system.text(DUE).rpartition(" ")[2] if has_rebooted(system) else "none"
    # A cancelled reboot leaves a program of pre-reboot.d running.
    system.run(["systemctl", "stop", f"{_UNIT}-*"], 120)
    problem = _run(system, AFTER, seconds, kind)
    if not problem:
        system.files.remove(system.path(DUE))
    return problem


def _run(system: System, directories: tuple[str, ...], seconds: int, kind: str) -> str:
    variables = (f"--setenv=PROA_REBOOT={kind}", f"--setenv=PROA_TIMEOUT={seconds}")
    for number, program in enumerate(checks.programs_in(system, directories)):
        unit = f"--unit={_UNIT}-{system.monotonic():.3f}-{number}"
        if problem := checks.run_program(system, program, seconds, unit, *variables):
            return problem
    return ""
