"""The state of a cluster, as one of its machines reports it to ``proa serve``.

The machine posts a :class:`Report` as JSON to its join URL plus :data:`PATH`. The header
``join.KEY_SIGNATURE`` has the signature that its cluster key has made of :func:`message`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from proa.wire.text import printable

PATH = "/state"
INTERVAL_SECONDS = 120
"""The time between two reports if nothing changes."""

MAX_BYTES = 256 << 10
MAX_MACHINES = 100
MAX_SERVICES = 50
MAX_GROUPS = 50
MAX_ALARMS = 9
MAX_INSTANCES = 20
"""For each service."""
MAX_REBOOTS = 20
MAX_TEXT = 200
_LAST_SECOND = 1 << 37  # later times are not valid dates


class InvalidReport(ValueError):
    """A message is not a valid report."""


@dataclass(frozen=True)
class Machine:
    """``role`` is leader, member, learner or client. ``healthy`` is None if it is unknown."""

    name: str
    role: str
    healthy: bool | None


@dataclass(frozen=True)
class Instance:
    """A healthy instance of a service. ``address`` includes the port."""

    machine: str
    address: str


@dataclass(frozen=True)
class Service:
    """A service with the number of its ``healthy`` instances, and the first of them."""

    name: str
    healthy: int
    instances: Sequence[Instance]


@dataclass(frozen=True)
class GroupState:
    """How far the newest version of a group's configuration is. It is `ok` unless it is stuck.

    `reason` is why it is stuck, without the values that the error quotes.
    """

    name: str
    version: int
    summary: str
    ok: bool
    reason: str = ""


@dataclass(frozen=True)
class Reboot:
    """A machine that has had its turn to reboot ``since`` a time, in seconds since 1970."""

    machine: str
    since: int


@dataclass(frozen=True)
class Summary:
    """A cluster. ``omitted`` more machines did not fit.

    Without a ``quorum``, services and groups are unknown.
    """

    quorum: bool
    machines: Sequence[Machine]
    omitted: int = 0
    alarms: Sequence[str] = ()
    services: Sequence[Service] = ()
    groups: Sequence[GroupState] = ()
    reboots: Sequence[Reboot] | None = None
    """None if they are unknown. Releases up to 0.2.0 do not report them."""


@dataclass(frozen=True)
class Report:
    """``public_key`` identifies the sender. ``number`` grows with each of its reports."""

    public_key: str
    number: int
    summary: Summary


def message(body: bytes) -> bytes:
    """Return the bytes that a machine signs."""
    return b"proa-cluster-state/1\n" + body


def dump(value: Report | Summary) -> str:
    """Return a report or a summary as JSON."""
    return json.dumps(asdict(value), separators=(",", ":"))


def load(data: bytes) -> Report:
    """Parse a report, or raise :class:`InvalidReport`. Unknown fields are ignored."""
    match _parse(data):
        case {"public_key": str(key), "number": number, "summary": summary} if key.isascii():
            return Report(key, _number(number), _summary(summary))
    raise InvalidReport("the message is not a report")


def load_summary(text: str) -> Summary:
    """Parse a summary, or raise :class:`InvalidReport`."""
    return _summary(_parse(text))


def _parse(data: bytes | str) -> Any:
    try:
        return json.loads(data)
    except (ValueError, RecursionError):
        raise InvalidReport("the message is not JSON") from None


def _summary(value: object) -> Summary:
    if not isinstance(value, dict) or not isinstance(value.get("quorum"), bool):
        raise InvalidReport("the summary is invalid")
    reboots = value.get("reboots")
    return Summary(
        quorum=value["quorum"],
        machines=_list(value.get("machines"), _machine, MAX_MACHINES),
        omitted=_number(value.get("omitted")),
        alarms=_list(value.get("alarms"), _text, MAX_ALARMS),
        services=_list(value.get("services"), _service, MAX_SERVICES),
        groups=_list(value.get("groups"), _group, MAX_GROUPS),
        reboots=None if reboots is None else _list(reboots, _reboot, MAX_REBOOTS),
    )


def _machine(value: object) -> Machine:
    match value:
        case {"name": name, "role": role, "healthy": bool() | None as healthy}:
            return Machine(_text(name), _text(role), healthy)
    raise InvalidReport("a machine is invalid")


def _service(value: object) -> Service:
    match value:
        case {"name": name, "healthy": healthy, "instances": instances}:
            return Service(
                _text(name), _number(healthy), _list(instances, _instance, MAX_INSTANCES)
            )
    raise InvalidReport("a service is invalid")


def _instance(value: object) -> Instance:
    match value:
        case {"machine": machine, "address": address}:
            return Instance(_text(machine), _text(address))
    raise InvalidReport("an instance of a service is invalid")


def _group(value: object) -> GroupState:
    match value:
        case {"name": name, "version": version, "summary": summary, "ok": bool(ok), **others}:
            reason = _text(others.get("reason", ""))
            return GroupState(_text(name), _number(version), _text(summary), ok, reason)
    raise InvalidReport("a group is invalid")


def _reboot(value: object) -> Reboot:
    match value:
        case {"machine": machine, "since": since} if _number(since) < _LAST_SECOND:
            return Reboot(_text(machine), since)
    raise InvalidReport("a reboot is invalid")


def _list[T](value: object, read: Callable[[object], T], limit: int) -> tuple[T, ...]:
    if not isinstance(value, list) or len(value) > limit:
        raise InvalidReport(f"expected a list of at most {limit} entries")
    return tuple(map(read, value))


def _text(value: object) -> str:
    if not isinstance(value, str) or len(value) > MAX_TEXT:
        raise InvalidReport(f"expected a text of at most {MAX_TEXT} characters")
    return printable(value)


def _number(value: object) -> int:
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise InvalidReport("expected a number that is not negative")
    return value
