"""Decide what a rollout does next. Pure functions.

Each machine has a stage (``progress``). :func:`tally` counts the stages by wave, and :func:`step`
compares the counts with the rules. The last wave has all machines that no other wave has, so also
those that join later. A wave that loses machines before they start the version gets others
(:func:`vacancies`), and never more than it has lost.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from proa.server.fleet.words import count
from proa.server.model import Cell, Machine, Rollout, Rules, Stage, State, Trust
from proa.wire.version import Version, VersionError, parse

Tally = Counter[Stage]

NOT_STARTED = (Stage.WAITING, Stage.OFFERED, Stage.DELAYED)
STARTED = (Stage.STAGED, Stage.ON_TRIAL, Stage.COMMITTED)
PENDING = (Stage.WAITING, Stage.OFFERED, *STARTED)
DOUBTS = (Stage.INCONCLUSIVE, Stage.UNHEALTHY, Stage.SILENT)
UNDECIDED = (Stage.STAGED, Stage.ON_TRIAL)
TRIED = (Stage.COMMITTED, Stage.HEALTHY, Stage.BAD, *DOUBTS)
REACHABLE = (*PENDING, Stage.HEALTHY, Stage.BAD, Stage.INCONCLUSIVE, Stage.UNHEALTHY)
LIVE = (State.RUNNING, State.NEEDS_APPROVAL, State.PAUSED)
"""The states in which a rollout has not reached its end, and can advance by itself."""

_FACTOR = 10
_DOUBT_WORDS = {
    Stage.INCONCLUSIVE: "had an inconclusive result",
    Stage.UNHEALTHY: "became unhealthy after the commit",
    Stage.SILENT: "fell silent after installing it",
}


def plan(machines: int, rules: Rules) -> tuple[int, ...]:
    """Return the sizes of the waves for some machines: 1, 10, 100 and so on, unless chosen."""
    chosen = [len(rules.canaries), *rules.sizes] if rules.canaries else list(rules.sizes or (1,))
    sizes: list[int] = []
    while (left := machines - sum(sizes)) > 0:
        if len(sizes) < len(chosen):
            size = chosen[len(sizes)]
        else:
            size = _FACTOR ** len(str(sizes[-1]))
            if len(sizes) == 1:
                size = min(size, max(left // 3, 1))
        sizes.append(min(size, left))
    return tuple(sizes)


@functools.lru_cache(maxsize=1024)
def running_version(text: str) -> Version | None:
    """Parse the version that a machine runs. Clients send 0.0.0.0 for "older than anything"."""
    try:
        return parse("0.0.0" if text == "0.0.0.0" else text)  # noqa: S104 - a version
    except VersionError:
        return None


@functools.lru_cache(maxsize=1024)
def is_older(running: str, version: str) -> bool:
    """Return whether a machine runs a valid version that is older than ``version``."""
    parsed, other = running_version(running), running_version(version)
    return parsed is not None and other is not None and parsed < other


def needs(machine: Cell | Machine, rollout: Rollout) -> bool:
    """Return whether a rollout is meant for a machine of its channel, and it lacks the version."""
    fits = machine.board.partition("-")[0] in ("", rollout.architecture)
    return fits and not machine.pin and is_older(machine.version, rollout.version)


def place(machine: Cell | Machine, rollout: Rollout) -> tuple[int, Stage] | None:
    """Return the wave and the stage in which a machine of the channel counts, if it does."""
    if machine.trust is Trust.PENDING:
        return None
    wave, stage = rollout.last_wave, Stage.WAITING
    if machine.rollout == rollout.id:
        wave, stage = machine.wave, machine.stage
    if stage in NOT_STARTED:
        if not needs(machine, rollout):
            return None
        return wave, Stage.UNREACHABLE if machine.missing else stage
    return wave, Stage.SILENT if machine.missing and stage in STARTED else stage


def wave_of(machine: Cell | Machine, rollout: Rollout) -> int:
    """Return the wave that a machine is offered the version with, also if it does not count."""
    return machine.wave if machine.rollout == rollout.id else rollout.last_wave


def tally(cells: Mapping[Cell, int], rollout: Rollout) -> list[Tally]:
    """Count the machines of a rollout's channel by stage, for each wave."""
    waves = [Tally() for _ in rollout.sizes]
    for cell, number in cells.items():
        if found := place(cell, rollout):
            waves[found[0] - 1][found[1]] += number
    return waves


def among(counts: Tally, stages: Iterable[Stage]) -> int:
    """Return the number of machines in some stages."""
    return sum(counts[stage] for stage in stages)


def total(waves: Sequence[Tally]) -> Tally:
    """Return the counts of all waves together."""
    return sum(waves, Tally())


def has_canaries(rollout: Rollout, wave: int) -> bool:
    """Return whether the owner has chosen a wave's machines. It waits for those, and no others."""
    return wave == 1 and bool(rollout.rules.canaries)


def awaited(rollout: Rollout, waves: Sequence[Tally]) -> int:
    """Return the number of machines of which a share must be healthy in the open wave."""
    counts = waves[rollout.wave - 1]
    absent = counts[Stage.UNREACHABLE] if has_canaries(rollout, rollout.wave) else 0
    return among(counts, REACHABLE) + absent


def needed(rollout: Rollout, waves: Sequence[Tally]) -> int:
    """Return how many healthy machines the open wave needs. That is never none."""
    hundredths = round(awaited(rollout, waves) * rollout.rules.pass_percent, 6)
    return max(-int(-hundredths // 100), 1)


def vacancies(rollout: Rollout, waves: Sequence[Tally]) -> int:
    """Return how many machines the open wave should get from later ones."""
    if rollout.state is not State.RUNNING or rollout.wave == rollout.last_wave:
        return 0
    size = 1 if has_canaries(rollout, rollout.wave) else rollout.sizes[rollout.wave - 1]
    return max(size - awaited(rollout, waves) - waves[rollout.wave - 1][Stage.SILENT], 0)


def is_exhausted(rollout: Rollout, waves: Sequence[Tally]) -> bool:
    """Return whether a rollout waits only for machines that are unreachable or delayed."""
    return rollout.state is State.RUNNING and not among(total(waves), PENDING)


def step(rollout: Rollout, waves: Sequence[Tally], now: int) -> Rollout:
    """Return a rollout after it has stopped, paused, continued or advanced by at most one wave."""
    counts = total(waves)
    tried, bad = among(counts, TRIED), counts[Stage.BAD]
    failure = f"{rollout.version} failed on {bad:,} of {count(tried)} that tried it"
    if rollout.state is State.STOPPED and rollout.has_failed and bad:
        return replace(rollout, reason=failure)  # machines that had started it report later
    if rollout.state not in (*LIVE, State.DONE):
        return rollout
    if bad * 100 > rollout.rules.stop_percent * tried:
        return replace(rollout, state=State.STOPPED, reason=failure, has_failed=True)
    if rollout.state is State.DONE:
        return rollout
    if reason := _doubt(rollout, waves):
        return replace(rollout, state=State.PAUSED, reason=reason)
    rollout = replace(rollout, state=State.RUNNING, reason="")
    is_anyone_left = among(counts, (*PENDING, Stage.DELAYED, Stage.UNREACHABLE)) > 0
    if counts[Stage.HEALTHY] and not is_anyone_left:
        if needs_approval(rollout, rollout.wave + 1):  # for the machines that do not count
            return replace(rollout, state=State.NEEDS_APPROVAL)
        return replace(rollout, state=State.DONE, was_done=True)
    if waves[rollout.wave - 1][Stage.HEALTHY] < needed(rollout, waves):
        return replace(rollout, reached=None)
    # A failure takes longer than a success, so the last machines are the likeliest to fail.
    reached = now if rollout.reached is None else rollout.reached
    could_fail = bad + among(waves[rollout.wave - 1], UNDECIDED)
    is_early = now < reached + rollout.rules.silent_seconds
    if is_early and could_fail * 100 > rollout.rules.stop_percent * tried:
        return replace(rollout, reached=reached)
    if needs_approval(rollout, rollout.wave + 1):
        return replace(rollout, state=State.NEEDS_APPROVAL)
    return advance(rollout, now)


def advance(rollout: Rollout, now: int) -> Rollout:
    """Return a rollout after its open wave has ended."""
    durations = (*rollout.durations, now - rollout.opened)
    rollout = replace(rollout, durations=durations, opened=now, reached=None)
    if not any(rollout.sizes[rollout.wave :]):
        return replace(rollout, state=State.DONE, reason="", was_done=True)
    return replace(rollout, state=State.RUNNING, reason="", wave=rollout.wave + 1)


def needs_approval(rollout: Rollout, wave: int) -> bool:
    """Return whether a wave waits for an approval. Numbers beyond the last wave mean that one."""
    wanted = {min(number, rollout.last_wave) for number in rollout.rules.approvals}
    return wave in wanted and wave > rollout.approved


def _doubt(rollout: Rollout, waves: Sequence[Tally]) -> str:
    """Return why a rollout must pause, or ""."""
    counts, own = total(waves), waves[rollout.wave - 1]
    tried = among(counts, TRIED)
    if among(counts, DOUBTS) * 100 > rollout.rules.stop_percent * tried:
        parts = (f"{counts[one]:,} {text}" for one, text in _DOUBT_WORDS.items() if counts[one])
        return f"of {count(tried)} that tried {rollout.version}, {' and '.join(parts)}"
    lost = among(own, (Stage.BAD, Stage.INCONCLUSIVE, Stage.UNHEALTHY))
    if lost and awaited(rollout, waves) - lost < needed(rollout, waves):
        return (
            f"wave {rollout.wave} cannot pass, because {rollout.version} is not healthy on "
            f"{lost:,} of its {count(awaited(rollout, waves))}"
        )
    return ""
