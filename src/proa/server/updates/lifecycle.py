"""Store the changes of a rollout, from its first wave to its end.

``judging`` decides what happens next. This module reads the evidence for it, stores the result,
logs it, and moves the channel. The supervisor, update checks and the owner's commands all call it.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import datetime

from sqlalchemy import Connection

from proa.server.model import Channel, Rollout, RolloutState, Stage, stamp
from proa.server.store import activity, channels, settings
from proa.server.updates import (
    attrition,
    attrition_records,
    blocks,
    judging,
    membership,
    sizing,
    waves,
)
from proa.server.updates.attrition import Attrition
from proa.server.updates.evidence import Evidence
from proa.wire.words import count

ACTOR = "server"
"""The name in the activity log for what the server does by itself."""

_log = logging.getLogger("proa.server")


def begin(db: Connection, queued: Rollout, actor: str, now: datetime) -> Rollout:
    """Make a rollout the current one of its channel, and open its first wave."""
    channel = queued.channel
    _end_current(db, channel, actor, now)
    previous = channels.channels(db)[channel].version
    seconds = settings.clock(db).seconds
    # With allow_downgrade, machines would be offered the previous version again.
    channels.save_channel(db, Channel(channel, previous), now)
    evidence = membership.evidence(db, queued)
    variants = sum(counts[Stage.WAITING] > 0 for counts in evidence.by_variant.values())
    sizes = sizing.first_plan(evidence.waiting, queued.rules, variants)
    if len(sizes) == 1 and evidence.latecomers:
        sizes += (0,)  # so that the latecomers are not shown in the first wave
    rollout = replace(
        queued,
        state=RolloutState.RUNNING,
        current=True,
        previous=previous or "",
        sizes=sizes,
        wave=1,
        complete_waves=int(sizes[0] >= evidence.waiting),
        opened=seconds,
        started_at=stamp(now),
    )
    rollout = change(db, queued, rollout, actor, now)
    membership.admit_canaries(db, rollout, seconds)
    return judge(db, rollout, now)


def judge(db: Connection, rollout: Rollout, now: datetime) -> Rollout:
    """Apply a rollout's rules until nothing changes, and return the stored result."""
    seconds = settings.clock(db).seconds
    buckets = membership.buckets(db, rollout)
    while True:
        evidence = Evidence.of(buckets, rollout)
        silent = evidence.total[Stage.SILENT]
        unusual = silent > 0 and _is_silence_unusual(
            silent, rollout, attrition_records.load(db, rollout.channel)
        )
        after = judging.step(evidence, seconds, unusual_silence=unusual)
        if after == rollout:
            return rollout
        rollout = change(db, rollout, after, ACTOR, now)


def _is_silence_unusual(silent: int, rollout: Rollout, record: Attrition) -> bool:
    if rollout.current:
        return attrition.is_unusual(silent, record)
    return not record.earlier.vanished  # the control group is only kept for the current one


def change(db: Connection, before: Rollout, after: Rollout, actor: str, now: datetime) -> Rollout:
    """Store a changed rollout, and return it.

    A new state or wave is logged. When the rollout becomes or stops being done, or is taken back,
    its channel is pointed to the last good release.
    """
    # A wave for latecomers opens before any machine needs it, so it is not logged.
    has_new_wave = before.wave != after.wave and not after.final_wave
    if before.state is after.state and not has_new_wave:
        return channels.save_rollout(db, after)
    after = channels.save_rollout(db, replace(after, changed_at=stamp(now)))
    is_or_was_done = RolloutState.DONE in (before.state, after.state)
    if after.current and (is_or_was_done or after.state is RolloutState.TAKEN_BACK):
        channels.save_channel(db, Channel(after.channel, _last_good(db, after)), now)
    text = f"rollout of {after.version}: {_describe_state(after)}"
    needs_attention = after.state in (
        RolloutState.STOPPED,
        RolloutState.PAUSED,
        RolloutState.NEEDS_APPROVAL,
    )
    kind = activity.ALERT if needs_attention else "rollout"
    activity.add(db, kind, after.channel, text, actor, now)
    _log.info("%s: %s", after.channel, text)
    return after


def end(db: Connection, channel: str, actor: str, now: datetime) -> None:
    """End the rollouts of a channel, so that all its machines get its version at once."""
    _end_current(db, channel, actor, now)
    _retire_earlier(db, channel)


def _end_current(db: Connection, channel: str, actor: str, now: datetime) -> None:
    """Mark the channel's current rollout as no longer current.

    If it is done, it goes on admitting latecomers.
    """
    rollout = channels.current_rollouts(db).get(channel)
    is_done = rollout is not None and rollout.state is RolloutState.DONE
    record = attrition.for_next_rollout(attrition_records.load(db, channel), was_good=is_done)
    attrition_records.save(db, channel, record)
    if rollout is None:
        return
    counts = waves.tally(membership.buckets(db, rollout), rollout)
    final = tuple({stage.value: number for stage, number in wave.items()} for wave in counts)
    if is_done:
        # The failures that it has tolerated stay accepted.
        _retire_earlier(db, channel)
        membership.excuse(db, rollout)
        blocks.accept(db, channel, rollout.version)
    state = RolloutState.REPLACED if rollout.state in waves.LIVE else rollout.state
    ended = replace(rollout, current=False, serves_channel=is_done, final=final, state=state)
    change(db, rollout, ended, actor, now)


def _retire_earlier(db: Connection, channel: str) -> None:
    """Stop the channel's earlier rollout from limiting who gets its version."""
    for rollout in channels.deciding_rollouts(db):
        if rollout.channel == channel and rollout.serves_channel:
            channels.save_rollout(db, replace(rollout, serves_channel=False))


def _last_good(db: Connection, rollout: Rollout) -> str | None:
    """Return the version that a rollout's channel should point to."""
    if rollout.state is RolloutState.DONE:
        return rollout.version
    # A rollback must not offer a newer version to everybody at once.
    version = channels.channels(db)[rollout.channel].version
    if version and waves.is_older(version, rollout.previous):
        return version
    return rollout.previous or None


def _describe_state(rollout: Rollout) -> str:
    match rollout.state:
        case RolloutState.RUNNING:
            size = count(rollout.sizes[rollout.wave - 1])
            return f"wave {rollout.wave} of {rollout.last_wave} is open ({size})"
        case RolloutState.NEEDS_APPROVAL:
            return f"wave {rollout.wave + 1} needs an approval"
        case RolloutState.TAKEN_BACK:
            return f"taken back to {rollout.previous}"
    return f"{rollout.state}: {rollout.reason}" if rollout.reason else rollout.state
