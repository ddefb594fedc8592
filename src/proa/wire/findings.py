"""The condition of a machine: one finding for each unit, container, port and check.

A finding consists of facts. :func:`describe` makes a sentence of it, and no decision reads one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from enum import Enum, StrEnum
from typing import TYPE_CHECKING, Any

from proa.wire import earlier_findings
from proa.wire.record import dataclass, fields

if TYPE_CHECKING:
    from dataclasses import KW_ONLY


class State(StrEnum):
    """The state of a unit, a container, a check, or another part of a machine."""

    HEALTHY = "healthy"  # it passes its health check
    RUNNING = "running"  # it has no health check, so it may not be ready yet
    STARTING = "starting"
    FINISHED = "finished"  # a job that has ended successfully
    STOPPED = "stopped"
    UNHEALTHY = "unhealthy"  # it runs, but is not ready
    UNREACHABLE = "unreachable"  # another host does not answer
    BROKEN = "broken"  # it fails, and is tried again
    FAILED = "failed"  # it does not recover by itself
    UNKNOWN = "unknown"  # another problem has prevented the check


_UP = (State.HEALTHY, State.RUNNING, State.STARTING)
_DOWN = (State.UNHEALTHY, State.UNREACHABLE, State.BROKEN, State.FAILED)


class Role(StrEnum):
    """What is expected of a part after a change."""

    SYSTEM = "system"  # it must work if it exists, even without a record from before
    PERMANENT = "permanent"  # it starts at every boot, so it must not disappear
    TEMPORARY = "temporary"  # it need not start again, but if it does, it must work as before


class Cause(StrEnum):
    """Why a part does not work."""

    NONE = "none"  # it works, or the detail is the whole explanation
    FAILED = "failed"
    INACTIVE = "inactive"
    NOT_STARTED = "not started"  # it has not run in this boot
    STOPPED = "stopped"
    STARTING = "starting"
    RESTARTING = "restarting"
    CANNOT_START = "cannot start"
    EXITED = "exited"
    CRASHED = "crashed"
    HEALTH_CHECK = "health check"
    CHECK = "check"
    CLOSED = "closed"


_SENTENCES = {
    Cause.NONE: "{detail}",
    Cause.FAILED: "{name} failed",
    Cause.INACTIVE: "{name} is enabled, but {detail}",
    Cause.NOT_STARTED: "{name} does not run",
    Cause.STOPPED: "{name} does not run",
    Cause.STARTING: "{name} is still starting",
    Cause.RESTARTING: "{name} keeps restarting",
    Cause.CANNOT_START: "{name} does not start: {detail}",
    Cause.EXITED: "{name} has exited",
    Cause.CRASHED: "{name} exited with status {detail}",
    Cause.HEALTH_CHECK: "{name} does not pass its health check: {detail}",
    Cause.CHECK: "{name} does not pass its check",
    Cause.CLOSED: "nothing listens on {name}",
}


class Kind(Enum):
    """The kinds of parts, each with the pattern of their names."""

    UNIT = "unit "
    CONTAINER = "(LXC )?container "
    INNER_PORT = r"port \S+ in "  # in the network namespace of a container or unit
    PORT = "port "
    CHECK = "check "
    SERVICE = "service "
    UPDATER = "updater"
    BOOT = "boot$"
    OTHER = ""

    @classmethod
    def of(cls, part: str) -> Kind:
        """Return the kind of the part with this name."""
        return next(kind for kind in cls if re.match(kind.value, part))

    @property
    def is_port(self) -> bool:
        return self in (Kind.PORT, Kind.INNER_PORT)

    @property
    def needs_program(self) -> bool:
        """Return whether a program has to run to check such a part."""
        return self in (Kind.CHECK, Kind.SERVICE, Kind.UPDATER)


@dataclass(frozen=True)
class Finding:
    """What is known about one part."""

    state: State
    detail: str = ""
    """An exit status, or what a program has printed."""
    role: Role = Role.SYSTEM
    age: float | None = None
    """How many seconds its process has run, if it has one that should keep running."""
    _: KW_ONLY
    cause: Cause = Cause.NONE
    label: str = ""
    """What sentences call it, if not by the name of the part."""
    aliases: tuple[str, ...] = ()
    """What identifies it under another name, the most reliable first."""
    parent: str = ""
    """The part without which it cannot work, such as the container of a port."""
    run: str = ""
    """Changes whenever it starts."""
    definition: str = ""
    """Changes with its unit file, image or command."""
    defined_after_boot: bool = False
    stopped_by_owner: bool = False
    started_by_unit: bool = False
    start_period: float = 0
    """How many seconds it may need to start, by its own settings."""
    has_secrets: bool = False
    """Whether its output must stay on the machine, like that of a deployed application."""

    @property
    def is_up(self) -> bool:
        return self.state in _UP

    @property
    def is_down(self) -> bool:
        return self.state in _DOWN


Condition = Mapping[str, Finding]
"""The findings by part, such as ``unit backup.service``. Other releases compare these names."""


def describe(part: str, finding: Finding) -> str:
    """Say why a part does not work, or return "" if it does."""
    sentence = _SENTENCES[finding.cause].format(name=finding.label or part, detail=finding.detail)
    return sentence.removesuffix(": ")


def dump(condition: Condition) -> str:
    """Return a condition as JSON."""
    entries = {}
    for part, finding in condition.items():
        facts = _facts(finding)
        earlier = earlier_findings.entry_for(part, facts, describe(part, finding))
        entries[part] = {**earlier, "facts": facts}
    return json.dumps(entries)


def load(text: str) -> Condition | None:
    """Return the condition that :func:`dump` has written, or None if there is no valid one."""
    try:
        return {part: _finding(entry) for part, entry in json.loads(text).items()}
    except (ValueError, KeyError, TypeError, AttributeError):
        return None


def _facts(finding: Finding) -> dict[str, object]:
    values = ((field, getattr(finding, field.name)) for field in fields(Finding))
    return {field.name: value for field, value in values if value != field.default}


def _finding(entry: Mapping[str, Any]) -> Finding:
    recorded = entry["facts"] if "facts" in entry else earlier_findings.facts_in(entry)
    names = {field.name for field in fields(Finding)} & recorded.keys()
    facts = {name: recorded[name] for name in names}
    types = {"state": State, "role": Role, "cause": Cause, "aliases": tuple}
    for name in names & types.keys():
        facts[name] = types[name](facts[name])
    return Finding(**facts)


def as_read_by_writer_of(text: str, condition: Condition) -> Condition:
    """Return a condition as the release that has written the record ``text`` understands it."""
    if any("facts" in entry for entry in json.loads(text).values()):
        return condition
    return {
        part: _finding(earlier_findings.entry_for(part, _facts(finding), describe(part, finding)))
        for part, finding in condition.items()
    }
