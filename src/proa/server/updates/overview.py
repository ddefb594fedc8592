"""The overview of a rollout, as commands, the API and the dashboard show it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum

from sqlalchemy import Connection

from proa.server.context import RequestContext
from proa.server.model import (
    Bucket,
    Rollout,
    RolloutState,
    Rules,
    Stage,
    Status,
    Trust,
    stamp,
)
from proa.server.store import search, settings
from proa.server.updates import (
    effects,
    membership,
    policy,
    risks,
    rollout_notes,
    rollout_summary,
    rollout_timing,
    waves,
)
from proa.server.updates.earlier_releases import old_rollouts
from proa.server.updates.evidence import Evidence
from proa.server.updates.waves import Tally, among
from proa.wire.words import count

_MAX_PROBLEMS = 10
_FAILED = (Stage.BAD, Stage.INCONCLUSIVE, Stage.UNHEALTHY, Stage.EXCUSED)
_HEALTHY = (Stage.HEALTHY, Stage.ABSENT)
_COMMITTED = (Stage.COMMITTED, *_HEALTHY)


class WaveState(StrEnum):
    """The state of a wave. A `forced` one was ended by the owner before it had passed."""

    WAITING = "waiting"
    OPEN = "open"
    PASSED = "passed"
    FORCED = "forced"


@dataclass(frozen=True)
class Wave:
    """The numbers of machines in a wave."""

    number: int
    state: WaveState
    machines: int
    healthy: int
    """The machines that have been healthy for long enough, including the absent ones."""
    committed: int
    """The machines that have committed the version, including the healthy ones."""
    on_trial: int
    failed: int
    """The machines that are bad, inconclusive, unhealthy or excused."""
    silent: int
    """The machines that stopped reporting soon after they installed the version."""
    stages: dict[Stage, int]
    """The number of machines in each stage."""


@dataclass(frozen=True)
class RolloutProblem:
    """Machines that are in the same stage for the same reason."""

    stage: Stage
    reason: str
    machines: int
    example: str
    """The name of one of them."""
    example_id: str


@dataclass(frozen=True)
class VariantProgress:
    """The numbers of machines that get a variant."""

    name: str
    machines: int
    healthy: int
    """The machines that have been healthy for long enough, including the absent ones."""
    committed: int
    """The machines that have committed the version, including the healthy ones."""
    failed: int
    """The machines that are bad, inconclusive, unhealthy or excused."""
    silent: int
    """The machines that stopped reporting soon after they installed the version."""


@dataclass(frozen=True)
class Overview:
    """A rollout and its progress."""

    id: int
    channel: str
    version: str
    previous: str
    """The last good release before it."""
    state: RolloutState
    current: bool
    """Whether it is the channel's most recently started rollout."""
    summary: str
    """Its state, as a sentence."""
    waits_for: str
    """What must happen before the rollout advances."""
    wave: int
    """The number of the open wave."""
    waves: list[Wave]
    problems: list[RolloutProblem]
    notes: list[str]
    effects: dict[str, str]
    """What each possible action would do: `stop`, `continue`, `force` or `back`."""
    running: int
    """The number of machines that run the version."""
    unsigned: int
    """The number of machines that count although they do not sign their reports."""
    unapproved: int
    """The number of machines that need the version, but do not count."""
    started_at: str
    changed_at: str
    ends_at: str | None
    """An estimate, if there is one."""
    rules: Rules
    variants: list[VariantProgress] = field(default_factory=list)
    """Empty unless the release has several variants."""
    warnings: list[str] = field(default_factory=list)
    """Warnings about the version. Only the answer to the start of the rollout has them."""


def of(db: Connection, context: RequestContext, rollout: Rollout) -> Overview:
    """Return the overview of a rollout."""
    buckets = membership.buckets(db, rollout) if rollout.current else {}
    counts = waves.tally(buckets, rollout) if rollout.current else _final_counts(rollout)
    evidence = Evidence.of(buckets, rollout)

    counted: dict[Bucket, int] = {}
    unsigned = 0
    unapproved = 0
    running = 0
    for bucket, number in buckets.items():
        if waves.place(bucket, rollout):
            counted[bucket] = number
            if bucket.trust is Trust.UNSIGNED:
                unsigned += number
        if bucket.trust is Trust.PENDING and waves.needs(bucket, rollout):
            unapproved += number
        if bucket.version == rollout.version and not bucket.pin:
            running += number

    clock = settings.clock(db)
    catalogue = context.last_catalogue()
    may_return = policy.may_go_back(rollout, catalogue, context.now)
    summary = rollout_summary.summary(rollout)
    if rollout.state is RolloutState.TAKEN_BACK and running and not may_return:
        summary += f" Without your signature, {rollout.version} stays on {count(running)}."

    notes = []
    if overdue := rollout_timing.overdue_note(evidence, clock):
        notes.append(overdue)
    notes += rollout_notes.about_variants(db, evidence)
    notes += rollout_notes.about_way_back(rollout, buckets, catalogue)
    notes += rollout_notes.about_machines(rollout, counted, unsigned, unapproved)
    if rollout.state in waves.LIVE and any(bucket.status is Status.FAILED for bucket in counted):
        # A download also fails if the version lacks an extension.
        notes += risks.lost_extensions(db, context, rollout.channel, rollout.version)

    seconds_left = rollout_timing.seconds_until(
        evidence, rollout.last_wave + 1, clock, has_unsigned=bool(unsigned)
    )
    ends_at = None if seconds_left is None else stamp(context.now + timedelta(seconds=seconds_left))
    shown_variants = rollout.variants if rollout.current and len(rollout.variants) > 1 else ()
    return Overview(
        id=rollout.id,
        channel=rollout.channel,
        version=rollout.version,
        previous=rollout.previous,
        state=rollout.state,
        current=rollout.current,
        summary=summary,
        waits_for=rollout_summary.waits_for(db, evidence, counts, running, may_return),
        wave=min(rollout.wave, len(counts)),
        waves=[_wave(rollout, number, tally) for number, tally in enumerate(counts, start=1)],
        problems=_problems(db, counted, rollout),
        notes=notes,
        effects=effects.of(rollout, counts, running, may_return) if rollout.current else {},
        running=running,
        unsigned=unsigned,
        unapproved=unapproved,
        started_at=rollout.started_at,
        changed_at=rollout.changed_at,
        ends_at=ends_at,
        rules=rollout.rules,
        variants=[_variant(name, evidence.by_variant[name]) for name in shown_variants],
    )


def _final_counts(rollout: Rollout) -> list[Tally]:
    """Return the counts of each wave that were stored when the rollout stopped being current."""
    return [
        Tally({Stage(stage): number for stage, number in wave.items()}) for wave in rollout.final
    ]


def _wave_state(rollout: Rollout, number: int) -> WaveState:
    if rollout.state is RolloutState.DONE and old_rollouts.is_done_without_final_wave(rollout):
        has_ended = True
    elif number == rollout.wave:
        has_ended = rollout.state is RolloutState.NEEDS_APPROVAL
    else:
        is_unfinished = number == rollout.final_wave and not rollout.was_done
        has_ended = number < rollout.wave and not is_unfinished
    if has_ended:
        return WaveState.FORCED if number in rollout.forced else WaveState.PASSED
    return WaveState.WAITING if number > rollout.wave else WaveState.OPEN


def _wave(rollout: Rollout, number: int, counts: Tally) -> Wave:
    return Wave(
        number=number,
        state=_wave_state(rollout, number),
        machines=counts.total(),
        healthy=among(counts, _HEALTHY),
        committed=among(counts, _COMMITTED),
        on_trial=counts[Stage.ON_TRIAL],
        failed=among(counts, _FAILED),
        silent=counts[Stage.SILENT],
        stages=dict(counts),
    )


def _variant(name: str, counts: Tally) -> VariantProgress:
    return VariantProgress(
        name=name,
        machines=counts.total() - counts[Stage.NONE],
        healthy=among(counts, _HEALTHY),
        committed=among(counts, _COMMITTED),
        failed=among(counts, _FAILED),
        silent=counts[Stage.SILENT],
    )


def _problems(
    db: Connection, counted: Mapping[Bucket, int], rollout: Rollout
) -> list[RolloutProblem]:
    """Group the machines that have failed, fell silent or cannot reboot by their reasons."""
    by_stage: dict[Stage, list[Bucket]] = {}
    for bucket in counted:
        by_stage.setdefault(waves.stage_of(bucket, rollout), []).append(bucket)
    problems = []
    waiting = (Stage.STAGED, Stage.DELAYED)
    for stage in (Stage.BAD, *waves.DOUBTS, Stage.EXCUSED, *waiting):
        field = "waits_for" if stage in waiting else "problem"
        for reason, number, (name, machine_id) in search.commonest(
            db, by_stage.get(stage, ()), field
        ):
            if reason or stage not in waiting:
                reason = reason or "it has stopped reporting after it installed the version"
                problems.append(
                    RolloutProblem(
                        stage=stage,
                        reason=reason,
                        machines=number,
                        example=name,
                        example_id=machine_id,
                    )
                )
    return problems[:_MAX_PROBLEMS]
