"""The condition of a machine, and the verdict on a change from the conditions before and after."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum

MAX_INCONCLUSIVE = 2
"""After so many inconclusive results in a row, a group waits: the change may damage data."""
_LONGEST_JOB = 6 * 3600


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


_UP = (State.HEALTHY, State.RUNNING, State.STARTING)
_DOWN = (State.UNHEALTHY, State.UNREACHABLE, State.BROKEN, State.FAILED)


class Role(StrEnum):
    """What is expected of a part after a change."""

    SYSTEM = "system"  # it must work if it exists, even without a record from before
    PERMANENT = "permanent"  # it starts at every boot, so it must not disappear
    TEMPORARY = "temporary"  # it need not start again, but if it does, it must work as before


@dataclass(frozen=True)
class Finding:
    """The state of one part. ``problem`` names the part, and is "" if it works.

    ``age`` is how many seconds its process has run, if it has one.
    """

    state: State
    problem: str = ""
    role: Role = Role.SYSTEM
    age: float | None = None

    @property
    def is_up(self) -> bool:
        return self.state in _UP

    @property
    def is_down(self) -> bool:
        return self.state in _DOWN


Condition = Mapping[str, Finding]
"""The findings by part, such as ``unit backup.service``. Other releases compare these names."""


class Verdict(StrEnum):
    """The result of a change."""

    GOOD = "good"
    BAD = "bad"
    INCONCLUSIVE = "inconclusive"  # undoing the change has not solved the problem


@dataclass(frozen=True)
class Judgement:
    """A verdict, with the problems that are new and those that the machine ``already`` had."""

    verdict: Verdict
    worse: Mapping[str, str]
    already: Mapping[str, str]
    missing: tuple[str, ...] = ()
    """The parts that are stopped or gone even after the change was undone."""

    @property
    def sentence(self) -> str:
        """Say what is worse, and what was already broken."""
        return self.explain(listed(self.worse) or "nothing is worse than before")

    def explain(self, worse: str) -> str:
        """Complete a description of what is worse."""
        if self.verdict is Verdict.INCONCLUSIVE:
            worse += ", also after the rollback"
        return f"{worse}; already broken: {listed(self.already)}" if self.already else worse


def judge(
    before: Condition | None,
    after: Condition,
    returned: Condition | None = None,
    *,
    removing: bool = False,
) -> Judgement:
    """Judge a change by what is worse ``after`` it than ``before``.

    Without ``before``, every problem of the system counts, and none of the workload. ``returned``
    is the condition after the change was undone. With ``removing``, the change may stop or remove
    parts on purpose.
    """
    worse = _worse(before, after, removing)
    already = {part: text for part, text in problems(after).items() if part not in worse}
    if not worse:
        return Judgement(Verdict.GOOD, worse, already)
    remaining = _worse(before, returned, removing) if returned is not None else {}
    if caused := {part: text for part, text in worse.items() if part not in remaining}:
        return Judgement(Verdict.BAD, caused, already)
    down = problems(returned or {})
    missing = (
        part
        for part, was in (before or {}).items()
        if part in worse and part not in down and was.role is Role.PERMANENT
    )
    return Judgement(Verdict.INCONCLUSIVE, worse, already, tuple(missing))


def _worse(before: Condition | None, after: Condition, removing: bool) -> dict[str, str]:
    if before is None:
        return {part: f.problem for part, f in after.items() if f.problem and f.role is Role.SYSTEM}
    gone = {part: Finding(State.STOPPED, f"{part} does not run") for part in before}
    found = sorted({**gone, **after}.items())
    return {
        part: now.problem or f"{part} has exited"
        for part, now in found
        if _is_worse(before.get(part), now, removing)
    }


def _is_worse(was: Finding | None, now: Finding, removing: bool) -> bool:
    if now.state is State.FINISHED and was and was.is_up and was.role is Role.PERMANENT:
        # What had a health check, or has run for this long, is no job.
        return not removing and (was.state is State.HEALTHY or (was.age or 0) > _LONGEST_JOB)
    if not now.problem:
        return False
    if now.state is State.STOPPED:
        return was is not None and was.is_up and was.role is Role.PERMANENT and not removing
    if was is None or was.state is State.FINISHED:
        return now.role is not Role.TEMPORARY
    if was.state is State.STOPPED:
        # A reboot starts what the owner has stopped. A configuration does so on purpose.
        return removing and now.role is not Role.TEMPORARY
    return was.is_up or (was.state is State.UNREACHABLE and now.state is not State.UNREACHABLE)


def problems(condition: Condition) -> dict[str, str]:
    """Return the problems of a machine by part, whatever their cause."""
    found = condition.items()
    return {part: f.problem for part, f in found if f.is_down and f.role is not Role.TEMPORARY}


def listed(found: Mapping[str, str]) -> str:
    """Return the first problems as text."""
    texts = list(found.values())
    return "; ".join(texts[:3]) + (f"; and {len(texts) - 3} more" if texts[3:] else "")


def block(version: str, machine: str, reason: str, command: str, *, inconclusive: bool) -> str:
    """Say why a group does not start a version, and which command lets it."""
    what = "was inconclusive twice in a row, last" if inconclusive else "has failed"
    return f"{version} {what} on {machine}: {reason[:250]}; to continue anyway, run `{command}`"


def dump(condition: Condition) -> str:
    """Return a condition as JSON."""
    return json.dumps({part: asdict(finding) for part, finding in condition.items()})


def load(text: str) -> Condition | None:
    """Return the condition that :func:`dump` has written, or None if there is no valid one."""
    try:
        return {
            part: Finding(State(f["state"]), str(f["problem"]), Role(f["role"]), f.get("age"))
            for part, f in json.loads(text).items()
        }
    except (ValueError, KeyError, TypeError, AttributeError):
        return None
