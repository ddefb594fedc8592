"""The verdict on a change, from the conditions of a machine before and after it.

:func:`judge` takes three steps. It finds each part again, also under another name. It decides for
each one whether it is worse, and whether the owner has caused that. Then it compares what is worse
with the condition after the rollback, if there was one.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, StrEnum

from proa.wire.findings import Cause, Condition, Finding, Kind, Role, State, describe
from proa.wire.record import dataclass, replace

MAX_INCONCLUSIVE = 2
"""After so many inconclusive results in a row, a group waits: the change may damage data."""
_LONGEST_JOB = 6 * 3600
_NOT_EXPECTED = Finding(State.STOPPED, role=Role.TEMPORARY, cause=Cause.STOPPED)


class Change(Enum):
    """What has happened between two conditions."""

    RELEASE = "another version or other kernel arguments have started"
    CONFIGURATION = "a configuration was applied, which may add, replace and remove parts"
    TIME = "the machine has been in use, so its owner may have removed anything"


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
    change: Change = Change.RELEASE,
) -> Judgement:
    """Judge a change by what is worse ``after`` it than ``before``.

    Without ``before``, every problem of the system counts, and none of the workload. ``returned``
    is the condition after the change was undone.
    """
    regressions = worse(before, after, change)
    already = {
        part: describe(part, now)
        for part, now in follow(before or {}, after).items()
        if part not in regressions and _is_problem(now) and _was_broken(before, part)
    }
    if not regressions:
        return Judgement(Verdict.GOOD, {}, already)
    remaining = worse(before, returned, change) if returned is not None else {}
    if caused := {part: now for part, now in regressions.items() if part not in remaining}:
        return Judgement(Verdict.BAD, sentences(caused), already)
    missing = tuple(part for part in regressions if not remaining[part].is_down)
    return Judgement(Verdict.INCONCLUSIVE, sentences(regressions), already, missing)


def _was_broken(before: Condition | None, part: str) -> bool:
    return before is None or (part in before and not before[part].is_up)


# --- Which part is which ------------------------------------------------------------------------


def follow(before: Condition, after: Condition) -> Condition:
    """Return ``after`` with the names that its parts had ``before``."""
    lost = {
        part: (part, *was.aliases)
        for part, was in before.items()
        if was.is_up and (part not in after or after[part].cause is Cause.NOT_STARTED)
    }
    # One that works is the best match.
    new = sorted(after.keys() - before.keys(), key=lambda part: (not after[part].is_up, part))
    new = [part for part in new if after[part].cause is not Cause.NOT_STARTED]
    old_names: dict[str, str] = {}
    for rank in range(max(map(len, lost.values()), default=0)):
        for part, aliases in list(lost.items()):
            alias = aliases[rank] if rank < len(aliases) else ""
            if alias and (match := next((n for n in new if alias in after[n].aliases), None)):
                old_names[match] = part
                new.remove(match)
                del lost[part]
    followed = {part: now for part, now in after.items() if part not in old_names}
    for name, part in old_names.items():
        followed[part] = replace(after[name], label=after[name].label or name)
    return {
        part: replace(now, parent=old_names[now.parent]) if now.parent in old_names else now
        for part, now in followed.items()
    }


# --- What is worse ------------------------------------------------------------------------------


def worse(before: Condition | None, after: Condition, change: Change) -> Condition:
    """Return the findings that count against a change. Parts that are gone get one, too."""
    if before is None:
        return {part: now for part, now in after.items() if now.is_down and now.role is Role.SYSTEM}
    after = follow(before, after)
    regressions = {}
    for part in sorted({*before, *after}):
        if change is not Change.CONFIGURATION and is_caused_by_owner(part, before, after):
            continue
        was = before.get(part)
        now = after.get(part)
        if now is None:
            now = _missing(part, before, after, change)
        elif not _is_worse(Kind.of(part), was, now, change):
            continue
        if now is not None:
            regressions[part] = (
                replace(now, cause=Cause.EXITED) if now.state is State.FINISHED else now
            )
    return regressions


def is_caused_by_owner(part: str, before: Condition, after: Condition) -> bool:
    """Return whether the owner has stopped, replaced or added a part, or one that it needs."""
    was = before.get(part)
    now = after.get(part)
    if now is not None:
        is_replaced = was is None or _is_replaced(Kind.of(part), was, now)
        # A container in the foreground of a unit is new at each start, so its age says nothing.
        is_attached = Kind.of(part) is Kind.CONTAINER and was and was.role is Role.TEMPORARY
        is_by_hand = now.defined_after_boot or (is_attached and not now.started_by_unit)
        if now.stopped_by_owner or (is_replaced and is_by_hand):
            return True
    parent = now.parent if now else was.parent if was else ""
    if not parent or (now is not None and now.state is not State.BROKEN):
        return False
    return is_caused_by_owner(parent, before, after)


def _is_replaced(kind: Kind, was: Finding, now: Finding) -> bool:
    if not was.definition:  # earlier releases record none
        return now.defined_after_boot
    # A container that is gone has no definition any more, but its ID is known.
    has_same_id = kind is Kind.CONTAINER and was.aliases and was.aliases[:1] == now.aliases[:1]
    return not has_same_id and was.definition != now.definition


def is_unknown(part: str, before: Condition, after: Condition) -> bool:
    """Return whether a part cannot be found because one that it needs has a problem."""
    parent = after.get(before[part].parent) if part in before and part not in after else None
    return parent is not None and parent.is_down


def _is_worse(kind: Kind, was: Finding | None, now: Finding, change: Change) -> bool:
    must_run = was is not None and was.is_up and was.role is Role.PERMANENT
    if now.state is State.STOPPED:
        return must_run and change is Change.RELEASE
    if now.state is State.FINISHED:
        # What had a health check, or has run for this long, is no job.
        is_job = was is None or (was.state is not State.HEALTHY and (was.age or 0) <= _LONGEST_JOB)
        return must_run and change is Change.RELEASE and not is_job
    if not (now.is_down or now.state is State.STARTING) or now.stopped_by_owner:
        return False
    if was is None:
        return must_work_when_new(kind, now, change)
    if was.state is State.FINISHED:
        return now.role is not Role.TEMPORARY or now.started_by_unit
    if was.state is State.STOPPED:
        # A reboot starts what the owner has stopped. A configuration does so on purpose.
        is_started = change is Change.CONFIGURATION and was.cause is not Cause.FAILED
        return is_started and must_work_when_new(kind, now, change)
    return was.is_up or (was.state is State.UNREACHABLE and now.state is not State.UNREACHABLE)


def must_work_when_new(kind: Kind, now: Finding, change: Change) -> bool:
    """Return whether a part counts although it was not there before."""
    if change is Change.CONFIGURATION:
        return now.role is not Role.TEMPORARY or now.started_by_unit
    if change is Change.TIME and kind in (Kind.CHECK, Kind.BOOT):
        return False
    return now.role is Role.SYSTEM


def _missing(part: str, before: Condition, after: Condition, change: Change) -> Finding | None:
    """Return the finding for a part that is gone, or None if that does not count."""
    was = before[part]
    if not (was.is_up and was.role is Role.PERMANENT) or is_unknown(part, before, after):
        return None
    if not Kind.of(part).is_port:
        gone = Finding(State.STOPPED, role=was.role, cause=Cause.NOT_STARTED, label=was.label)
        return gone if change is Change.RELEASE else None
    if not _must_listen(part, before, after, change):
        return None
    return Finding(State.UNHEALTHY, role=was.role, cause=Cause.CLOSED, label=was.label)


def _must_listen(port: str, before: Condition, after: Condition, change: Change) -> bool:
    """Return whether a closed port counts. If its program does not run, only that does."""
    parent = before[port].parent
    was = before.get(parent)
    now = after.get(parent)
    if was is None or now is None or change is Change.CONFIGURATION:
        return False
    if change is Change.TIME:
        # The owner may have changed the program's settings, and restarted or reloaded it.
        others = (part for part, other in after.items() if other.parent == parent)
        return now.is_up and now.run == was.run and Kind.of(port) not in map(Kind.of, others)
    # A program that has listened on a port is no job.
    return now.is_up or (now.state is State.FINISHED and was.role is Role.PERMANENT)


# --- Records for later comparisons --------------------------------------------------------------


def expected_after_commit(before: Condition, after: Condition) -> Condition:
    """Return ``after`` with what is known from ``before``: a reboot hides a problem for a while."""
    expected = dict(after)
    for part, now in after.items():
        if is_caused_by_owner(part, before, after):
            expected[part] = _NOT_EXPECTED
        elif Kind.of(part).is_port:  # the trial is too short to see whether it comes and goes
            is_steady = part in before and before[part].role is Role.PERMANENT
            expected[part] = now if is_steady else replace(now, role=Role.TEMPORARY)
    for part, was in before.items():
        if was.is_down or was.cause is Cause.FAILED:
            expected[part] = was
    return expected


def without_owners_changes(before: Condition, after: Condition) -> Condition:
    """Return ``before`` for another boot, in which what the owner has stopped need not run."""
    changed = (part for part in (*before, *after) if is_caused_by_owner(part, before, after))
    return {**before, **dict.fromkeys(changed, _NOT_EXPECTED)}


# --- Sentences ----------------------------------------------------------------------------------


def _is_problem(finding: Finding) -> bool:
    return finding.is_down and finding.role is not Role.TEMPORARY


def problems(condition: Condition) -> dict[str, str]:
    """Return the problems of a machine by part, whatever their cause."""
    return sentences({part: now for part, now in condition.items() if _is_problem(now)})


def sentences(condition: Condition) -> dict[str, str]:
    """Return a sentence for each part."""
    return {part: describe(part, finding) for part, finding in condition.items()}


def listed(by_part: Mapping[str, str]) -> str:
    """Return the first problems as text."""
    texts = list(by_part.values())
    return "; ".join(texts[:3]) + (f"; and {len(texts) - 3} more" if texts[3:] else "")


def block(version: str, machine: str, reason: str, command: str, *, inconclusive: bool) -> str:
    """Say why a group does not start a version, and which command lets it."""
    what = "was inconclusive twice in a row, last" if inconclusive else "has failed"
    return f"{version} {what} on {machine}: {reason[:250]}; to continue anyway, run `{command}`"
