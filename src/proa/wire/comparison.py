"""The conditions before and after an update, side by side, as a machine sends them to the server.

The format is JSON: ``omitted``, and ``parts`` with a list of the fields of each :class:`Part`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import astuple, dataclass

from proa.wire import health
from proa.wire.findings import Condition, Finding, Role, State, describe
from proa.wire.text import printable

MAX_LENGTH = 8 << 10
_MAX_PARTS = 40
_MAX_NAME = 120
_MAX_PROBLEM = 200


@dataclass(frozen=True)
class Part:
    """A unit, a container or a check. Its state is null where it was not found."""

    name: str
    before: str | None
    after: str | None
    problem: str
    worse: bool


def dump(before: Condition, after: Condition) -> str:
    """Return as many parts as fit into :data:`MAX_LENGTH`, the most important first."""
    parts = _compare(before, after)
    count = min(len(parts), _MAX_PARTS)
    while len(text := _json(parts[:count], len(parts) - count)) > MAX_LENGTH:
        count -= 1
    return text


def load(text: str) -> tuple[list[Part], int] | None:
    """Return the parts and how many were omitted, or None if the text is invalid."""
    try:
        match json.loads(text):
            case {"parts": list(rows), "omitted": int(omitted)} if 0 <= omitted < 1 << 31:
                return list(map(_part, rows)), int(omitted)
    except (ValueError, RecursionError):
        pass
    return None


def _compare(before: Condition, after: Condition) -> list[Part]:
    after = health.follow(before, after)
    unknown = (name for name in before if health.is_unknown(name, before, after))
    after = {**after, **dict.fromkeys(unknown, Finding(State.UNKNOWN))}
    worse = health.judge(before, after).worse
    either = {**after, **before}

    def part(name: str) -> Part:
        was = before.get(name)
        now = after.get(name)
        problem = worse.get(name) or (describe(name, now) if now else "")
        states = (was.state if was else None, now.state if now else None)
        return Part(name[:_MAX_NAME], *states, problem[:_MAX_PROBLEM], name in worse)

    def rank(name: str) -> tuple[object, ...]:
        compared = parts[name]
        role = either[name].role
        is_same = compared.before == compared.after
        is_workload = role is Role.PERMANENT
        return (
            not compared.worse,
            role is Role.TEMPORARY,
            not compared.problem,
            is_same,
            not is_workload,
        )

    parts = {name: part(name) for name in sorted(either)}
    return [parts[name] for name in sorted(parts, key=rank)]


def _json(parts: Sequence[Part], omitted: int) -> str:
    document = {"parts": [astuple(part) for part in parts], "omitted": omitted}
    return json.dumps(document, separators=(",", ":"))


def _part(row: object) -> Part:
    match row:
        case [str(name), str() | None as was, str() | None as now, str(problem), bool(worse), *_]:
            before = was and printable(was)
            after = now and printable(now)
            return Part(printable(name), before, after, printable(problem), worse)
    raise ValueError("invalid part")
