"""Decide what a rollout does next. Pure functions.

Each machine has a stage (``progress``). :func:`tally` counts the stages by wave, and :func:`step`
compares the counts with the rules. The last wave has all machines that no other wave has, so also
those that join later. A wave that loses machines before they start the version gets others
(:func:`vacancies`), and never more than it has lost.

A release with several variants is judged once more for each, so that the failures of a rare one
are not lost among the successes of the others. Each variant has a *scout*: a machine of an early
wave. The rollout and the variant's other machines wait until one is healthy.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from proa.server.fleet import variants
from proa.server.fleet.words import count
from proa.server.model import Cell, Machine, Rollout, Rules, Stage, State, Trust
from proa.wire.version import Version, VersionError, parse

Tally = Counter[Stage]
ByVariant = Mapping[str, Sequence[Tally]]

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


def plan(machines: int, rules: Rules, scouts: int = 1) -> tuple[int, ...]:
    """Return the sizes of the waves for some machines: 1, 10, 100 and so on, unless chosen."""
    chosen = [len(rules.canaries), *rules.sizes] if rules.canaries else list(rules.sizes or (1,))
    chosen[0] = max(chosen[0], 0 if rules.canaries else scouts)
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
    return _lacks(machine, rollout) and variants.fits(machine, rollout.variants)


def is_left_out(machine: Cell | Machine, rollout: Rollout) -> bool:
    """Return whether a machine lacks a rollout's version, and cannot get a suitable variant."""
    return not variants.fits(machine, rollout.variants) and _lacks(machine, rollout)


def _lacks(machine: Cell | Machine, rollout: Rollout) -> bool:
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


def by_variant(cells: Mapping[Cell, int], rollout: Rollout) -> ByVariant:
    """Return a :func:`tally` for each variant, or none if the release has only one."""
    return {
        name: tally({c: n for c, n in cells.items() if variant_of(c, rollout) == name}, rollout)
        for name in (rollout.variants if rollout.variants[1:] else ())
    }


def with_variants(rollout: Rollout, available: tuple[str, ...]) -> Rollout:
    """Return a rollout of a release with these variants. A single one needs no scout."""
    return replace(rollout, variants=available, untried=available if available[1:] else ())


def variant_of(machine: Cell | Machine, rollout: Rollout) -> str:
    """Return the variant that a machine gets from a rollout, or ""."""
    return variants.received(machine, rollout.variants)


def scout_wave(rollout: Rollout) -> int:
    """Return the first wave whose machines the server chooses."""
    return min(2 if rollout.rules.canaries else 1, rollout.last_wave)


def is_scout(machine: Cell | Machine, rollout: Rollout) -> bool:
    """Return whether a machine is among the first to try a variant that has no healthy one yet."""
    is_early = wave_of(machine, rollout) <= scout_wave(rollout)
    return is_early and variant_of(machine, rollout) in rollout.untried


def waits_for_variant(machine: Machine, rollout: Rollout) -> str:
    """Return the variant whose scout a machine waits for, or ""."""
    if not rollout.untried or is_scout(machine, rollout):
        return ""
    name, (_, stage) = variant_of(machine, rollout), place(machine, rollout) or (0, Stage.NONE)
    # A delayed machine has been a scout, and those that do not count never become one.
    return name if name in rollout.untried and stage in (Stage.WAITING, Stage.OFFERED) else ""


def scouted(rollout: Rollout, counts: ByVariant, stages: Sequence[Stage] = PENDING) -> list[str]:
    """Return the untried variants that have a scout in one of these stages."""
    early = {name: total(waves[: scout_wave(rollout)]) for name, waves in counts.items()}
    return [name for name in rollout.untried if among(early.get(name, Tally()), stages)]


def awaited_variants(rollout: Rollout, counts: ByVariant) -> list[str]:
    """Return the variants for whose scouts the open wave waits."""
    return scouted(rollout, counts) if rollout.wave >= scout_wave(rollout) else []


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


def step(
    rollout: Rollout, waves: Sequence[Tally], now: int, parts: ByVariant | None = None
) -> Rollout:
    """Return a rollout after it has stopped, paused, continued or advanced by at most one wave."""
    counts, parts = total(waves), parts or {}
    totals = {name: total(own) for name, own in parts.items()}
    untried = tuple(name for name in rollout.untried if not totals[name][Stage.HEALTHY])
    rollout, failure = replace(rollout, untried=untried), _failure(rollout, counts, totals)
    if rollout.state is State.STOPPED and rollout.has_failed and counts[Stage.BAD]:
        # Machines that had started it report later.
        return replace(rollout, reason=failure or _failed(rollout, counts))
    if rollout.state not in (*LIVE, State.DONE):
        return rollout
    if failure:
        return replace(rollout, state=State.STOPPED, reason=failure, has_failed=True)
    if rollout.state is State.DONE:
        return rollout
    if reason := _doubt(rollout, waves, totals):
        return replace(rollout, state=State.PAUSED, reason=reason)
    rollout = replace(rollout, state=State.RUNNING, reason="")
    is_anyone_left = among(counts, (*PENDING, Stage.DELAYED, Stage.UNREACHABLE)) > 0
    if counts[Stage.HEALTHY] and not is_anyone_left:
        if needs_approval(rollout, rollout.wave + 1):  # for the machines that do not count
            return replace(rollout, state=State.NEEDS_APPROVAL)
        return replace(rollout, state=State.DONE, was_done=True)
    is_short = waves[rollout.wave - 1][Stage.HEALTHY] < needed(rollout, waves)
    if is_short or awaited_variants(rollout, parts):
        return replace(rollout, reached=None)
    # A failure takes longer than a success, so the last machines are the likeliest to fail.
    reached = now if rollout.reached is None else rollout.reached
    is_early = now < reached + rollout.rules.silent_seconds
    if is_early and any(_could_stop(rollout, own) for own in (waves, *parts.values())):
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


def _is_too_many(rollout: Rollout, counts: Tally, number: int) -> bool:
    return number * 100 > rollout.rules.stop_percent * among(counts, TRIED)


def _could_stop(rollout: Rollout, waves: Sequence[Tally]) -> bool:
    counts, undecided = total(waves), among(waves[rollout.wave - 1], UNDECIDED)
    return _is_too_many(rollout, counts, counts[Stage.BAD] + undecided)


def _culprit(
    rollout: Rollout, counts: Tally, totals: Mapping[str, Tally], stages: Sequence[Stage]
) -> tuple[str, Tally] | None:
    """Return the counts with too many machines in some stages, and their variant if it is one."""
    found = [one for one in totals.items() if _is_too_many(rollout, one[1], among(one[1], stages))]
    if len(found) != 1 and _is_too_many(rollout, counts, among(counts, stages)):
        return "", counts
    return found[0] if found else None


def _failure(rollout: Rollout, counts: Tally, totals: Mapping[str, Tally]) -> str:
    """Return why a rollout must stop, or ""."""
    found = _culprit(rollout, counts, totals, (Stage.BAD,))
    return _failed(rollout, found[1], found[0]) if found else ""


def _failed(rollout: Rollout, counts: Tally, variant: str = "") -> str:
    tried, what = count(among(counts, TRIED)), f"its variant {variant}" if variant else "it"
    return f"{rollout.version} failed on {counts[Stage.BAD]:,} of {tried} that tried {what}"


def _doubt(rollout: Rollout, waves: Sequence[Tally], totals: Mapping[str, Tally]) -> str:
    """Return why a rollout must pause, or ""."""
    own = waves[rollout.wave - 1]
    if found := _culprit(rollout, total(waves), totals, DOUBTS):
        variant, counts = found
        what = f"the variant {variant} of {rollout.version}" if variant else rollout.version
        parts = (f"{counts[one]:,} {text}" for one, text in _DOUBT_WORDS.items() if counts[one])
        return f"of {count(among(counts, TRIED))} that tried {what}, {' and '.join(parts)}"
    lost = among(own, (Stage.BAD, Stage.INCONCLUSIVE, Stage.UNHEALTHY))
    if lost and awaited(rollout, waves) - lost < needed(rollout, waves):
        return (
            f"wave {rollout.wave} cannot pass, because {rollout.version} is not healthy on "
            f"{lost:,} of its {count(awaited(rollout, waves))}"
        )
    return ""
