"""Find out what a document has started that is not finished yet.

Changes only queue jobs for units, because at boot these may need units that start later.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from proa.machine import apps
from proa.machine.cloudconfig.apply import Result
from proa.machine.cloudconfig.changes import Change, CommandUnit, CommandUnits
from proa.machine.cloudconfig.machine import Machine
from proa.machine.system import CommandFailed

_MAX_JOBS = 3
"""A unit with more jobs keeps restarting, and waiting does not end that."""


class Jobs:
    """The jobs that systemd gets from now on, also from the scripts and units of the changes."""

    def __init__(self, machine: Machine, changes: Iterable[Change]) -> None:
        self._machine = machine
        self._named = {command.name for command in commands(changes)}
        self._earlier = set(self._listed())
        self._seen: dict[str, set[str]] = {}

    def unfinished(self) -> list[str]:
        """Return the units that have a job. Those of timers count only if a change names them."""
        units = []
        for number, unit in self._listed().items():
            if unit in self._named or not (number in self._earlier or self._has_timer(unit)):
                self._seen.setdefault(unit, set()).add(number)
                if len(self._seen[unit]) <= _MAX_JOBS:
                    units.append(unit)
        return sorted(units)

    def _listed(self) -> dict[str, str]:
        output = self._systemctl("list-jobs", "--no-legend", "--full")
        return dict(re.findall(r"(?m)^ *(\d+) +(\S+)", output))

    def _has_timer(self, unit: str) -> bool:
        return ".timer" in self._systemctl("show", "--property=TriggeredBy", "--", unit)

    def _systemctl(self, *arguments: str) -> str:
        code, output = self._machine.ask(("systemctl", *arguments), b"")
        if code:
            raise CommandFailed(f"systemctl {arguments[0]} failed ({code})")
        return output


def commands(changes: Iterable[Change]) -> list[CommandUnit]:
    """Return the commands for units."""
    units: list[CommandUnit] = []
    for change in changes:
        if isinstance(change, CommandUnits):
            units += change.commands
        elif isinstance(change, CommandUnit):
            units.append(change)
    return units


def failures(machine: Machine, changes: Iterable[Change]) -> list[Result]:
    """Return a result for each unit that the changes have started, and that has failed."""
    starts = ("start", "restart", "reload-or-restart")
    units = {command.name for command in commands(changes) if command.command in starts}
    command = ("systemctl", "list-units", "--plain", "--no-legend", "--full", "--state=failed")
    failed = re.findall(r"(?m)^\S+", machine.ask(command, b"")[1])
    names = sorted(units.intersection(failed))
    return [Result(f"unit {name}", "failed", f"see journalctl -u {name}") for name in names]


def undeployed_apps(machine: Machine, changes: Iterable[Change]) -> list[Result]:
    """Return a result for each declared application whose deployment has failed."""
    if all(command.name != apps.SERVICE for command in commands(changes)):
        return []
    from proa.machine.apps import declared_state, store  # few documents have applications
    from proa.machine.system.machine import System

    return [
        Result(f"application {app.name}", "failed", problem)
        for app in store.all_apps(System(machine.root))
        if (problem := declared_state.problem(app)) and not declared_state.is_waiting(app)
    ]
