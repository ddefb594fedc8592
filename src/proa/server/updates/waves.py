"""Define which machines a rollout is for, and in which wave and stage they count.

These functions are pure. A machine gets a *place* in the open wave when it checks for updates
(``admission``). Its reports then give it a stage (``progress``). The counts of these stages
(``evidence``) decide what the rollout does next (``judging``).
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace

from proa.server.model import Bucket, Machine, Rollout, RolloutState, Stage, Trust
from proa.server.updates import variants
from proa.wire.version import Version, VersionError, parse

Tally = Counter[Stage]
"""The number of machines in each stage."""

NOT_STARTED = (Stage.WAITING, Stage.OFFERED, Stage.DELAYED)
"""The machine has not staged the version, or has taken too long to start it."""
STARTED = (Stage.STAGED, Stage.ON_TRIAL, Stage.COMMITTED)
"""The machine has installed the version, and has not been healthy for long enough yet."""
UNDER_WAY = (Stage.OFFERED, *STARTED)
"""The machine has a place, and the rollout waits for its result."""
PENDING = (Stage.WAITING, *UNDER_WAY)
"""The rollout waits for the machine, with or without a place."""
UNDECIDED = (Stage.STAGED, Stage.ON_TRIAL)
"""The machine has installed the version, and its verdict is still to come."""
FAILED = (Stage.BAD, Stage.INCONCLUSIVE, Stage.UNHEALTHY)
"""The machine has reported a problem with the version."""
DOUBTS = (Stage.INCONCLUSIVE, Stage.UNHEALTHY, Stage.SILENT)
"""The results that pause a rollout. Bad ones stop it."""
TRIED = (Stage.COMMITTED, Stage.HEALTHY, Stage.ABSENT, Stage.BAD, *DOUBTS)
"""The machine has a result. Shares of failures refer to these machines."""
REACHABLE = (*PENDING, Stage.DELAYED, Stage.HEALTHY, *FAILED)
"""The machine reports, and counts in the rollout."""
LIVE = (RolloutState.RUNNING, RolloutState.NEEDS_APPROVAL, RolloutState.PAUSED)
"""The states in which a rollout has not reached its end, and can advance by itself."""
WINDOW_PERIOD = (7 * 24 + 1) * 3600
"""The seconds within which every reboot window opens."""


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
    parsed = running_version(running)
    other = running_version(version)
    return parsed is not None and other is not None and parsed < other


def needs(machine: Bucket | Machine, rollout: Rollout) -> bool:
    """Return whether a rollout is meant for a machine of its channel, and it lacks the version."""
    return _lacks(machine, rollout) and variants.fits(machine, rollout.variants)


def is_left_out(machine: Bucket | Machine, rollout: Rollout) -> bool:
    """Return whether a machine lacks a rollout's version, and cannot get a suitable variant."""
    return not variants.fits(machine, rollout.variants) and _lacks(machine, rollout)


def _lacks(machine: Bucket | Machine, rollout: Rollout) -> bool:
    if machine.pin or not may_fit(machine, rollout.architecture):
        return False
    return is_older(machine.version, rollout.version)


def may_fit(machine: Bucket | Machine, architecture: str) -> bool:
    """Return False if a machine is known not to fit a default variant, and can use no other."""
    return bool(machine.reports_variant) or machine.board.partition("-")[0] in ("", architecture)


def has_place(machine: Bucket | Machine, rollout: Rollout) -> bool:
    """Return whether a machine was admitted to a wave that has opened."""
    return machine.rollout == rollout.id and 0 < machine.wave <= rollout.wave


def is_canary(machine: Bucket | Machine, rollout: Rollout) -> bool:
    """Return whether a machine is in a wave whose machines the owner has chosen."""
    return machine.rollout == rollout.id and has_canaries(rollout, machine.wave)


def has_canaries(rollout: Rollout, wave: int) -> bool:
    """Return whether a wave consists of the machines that the owner has chosen."""
    return wave == 1 and bool(rollout.rules.canaries)


def stage_of(machine: Bucket | Machine, rollout: Rollout) -> Stage:
    """Return the stage in which a machine counts in its channel's rollout, or NONE."""
    if machine.trust is Trust.PENDING:
        return Stage.NONE
    stage = machine.stage if machine.rollout == rollout.id else Stage.WAITING
    if stage in NOT_STARTED:
        if not needs(machine, rollout):
            return Stage.NONE
        return Stage.UNREACHABLE if machine.missing else stage
    if stage is Stage.UNHEALTHY and machine.settled:
        return Stage.EXCUSED
    if not machine.missing or stage not in (*STARTED, Stage.HEALTHY):
        return stage
    if not machine.off and not machine.settled:
        return Stage.SILENT
    return Stage.ABSENT if stage is Stage.HEALTHY else Stage.UNREACHABLE


def place(machine: Bucket | Machine, rollout: Rollout) -> tuple[int, Stage] | None:
    """Return the wave and the stage to show for a machine of the channel, if it counts."""
    stage = stage_of(machine, rollout)
    return None if stage is Stage.NONE else (wave_of(machine, rollout), stage)


def wave_of(machine: Bucket | Machine, rollout: Rollout) -> int:
    """Return a machine's wave. Machines without a place are shown in the last wave."""
    has_lost_place = machine.missing and machine.stage in NOT_STARTED
    if has_place(machine, rollout) and (not has_lost_place or is_canary(machine, rollout)):
        return machine.wave
    return rollout.last_wave


def tally(buckets: Mapping[Bucket, int], rollout: Rollout) -> list[Tally]:
    """Count a channel's machines by stage for each wave, to show them.

    Waiting machines fill the free places of the waves. A wave for latecomers is left out if it is
    empty.
    """
    waves = [Tally() for _ in rollout.sizes]
    for bucket, number in buckets.items():
        if position := place(bucket, rollout):
            wave, stage = position
            waves[wave - 1][stage] += number
    for index in range(max(rollout.wave - 1, 0), len(waves) - 1):
        free = rollout.sizes[index] - among(waves[index], (*REACHABLE, Stage.ABSENT))
        moved = Tally({Stage.WAITING: min(max(free, 0), waves[-1][Stage.WAITING])})
        waves[index] += moved
        waves[-1] -= moved
    while 0 < rollout.final_wave < len(waves) and not waves[-1]:
        waves.pop()
    return waves


def with_variants(rollout: Rollout, available: tuple[str, ...]) -> Rollout:
    """Return a rollout of a release with these variants. A single one needs no scout."""
    return replace(rollout, variants=available, untried=available if len(available) > 1 else ())


def variant_of(machine: Bucket | Machine, rollout: Rollout) -> str:
    """Return the variant that a machine gets from a rollout, or ""."""
    return variants.received(machine, rollout.variants)


def among(counts: Tally, stages: Iterable[Stage]) -> int:
    """Return the number of machines in some stages."""
    return sum(counts[stage] for stage in stages)


def total(waves: Iterable[Tally]) -> Tally:
    """Return the counts of all waves together."""
    return sum(waves, Tally())
