"""Read and change the machines of a rollout in bulk: canaries, delays and excused results."""

from __future__ import annotations

from sqlalchemy import Connection

from proa.server.model import Bucket, Rollout, RolloutState, Rules, Stage, Status
from proa.server.store import channels, machines
from proa.server.updates import admission, waves
from proa.server.updates.earlier_releases import unsigned
from proa.server.updates.evidence import Evidence


def buckets(db: Connection, rollout: Rollout) -> dict[Bucket, int]:
    """Return the counts of the machines that follow a rollout's channel."""
    return machines.buckets(db, channels.followers(db, rollout.channel))


def evidence(db: Connection, rollout: Rollout) -> Evidence:
    """Return what is known about a rollout now."""
    return Evidence.of(buckets(db, rollout), rollout)


def admit_canaries(db: Connection, rollout: Rollout, seconds: int) -> None:
    """Give the machines that the owner has chosen their places in the first wave."""
    machines.change(
        db,
        rollout.rules.canaries,
        rollout=rollout.id,
        wave=1,
        stage=Stage.WAITING,
        stage_since=seconds,
        settled=0,
        problem="",
    )


def delay(db: Connection, rollout: Rollout, seconds: int) -> None:
    """Stop waiting for machines that take too long to start the version.

    They lose the offer if others wait for a place. Otherwise, more and more machines would stage
    the version, and all might start it in one reboot window.
    """
    if rollout.state not in (RolloutState.RUNNING, RolloutState.DONE):
        return
    counts = buckets(db, rollout)
    holders = [bucket for bucket in counts if _has_ordinary_place(bucket, rollout)]
    has_delayed = any(bucket.stage is Stage.DELAYED for bucket in holders)
    others_wait = any(admission.wants_place(bucket, rollout) for bucket in counts)
    age = seconds - rollout.opened + sum(rollout.durations)
    for bucket in holders:
        if waves.stage_of(bucket, rollout) not in (Stage.OFFERED, Stage.STAGED):
            continue
        timeout = _start_timeout(bucket, rollout.rules, others_wait)
        if age > timeout:  # this spares a large fleet the search at most times
            late = machines.in_bucket(bucket) & machines.in_stage_before(seconds - timeout)
            if machines.update(db, late, stage=Stage.DELAYED, stage_since=seconds):
                has_delayed = True
    if has_delayed:
        _take_places_of_delayed(db, rollout, seconds)


def _start_timeout(bucket: Bucket, rules: Rules, others_wait: bool) -> int:
    """Return the seconds that some machines may take to start the version."""
    if bucket.status is Status.FAILED:  # they cannot download it
        return min(rules.silent_seconds, rules.patience_seconds)
    if bucket.has_window and not others_wait:
        return max(waves.WINDOW_PERIOD, rules.patience_seconds)
    return rules.patience_seconds


def _take_places_of_delayed(db: Connection, rollout: Rollout, seconds: int) -> None:
    """Free the places of delayed machines if other machines are waiting for them."""
    counts = buckets(db, rollout)
    present = Evidence.of(counts, rollout)
    free = admission.free_places(present)
    for bucket in counts:
        if not _has_ordinary_place(bucket, rollout) or bucket.stage is not Stage.DELAYED:
            continue
        which = machines.in_bucket(bucket) & unsigned.needs_offer_to_start(rollout.version)
        variant = waves.variant_of(bucket, rollout)
        needs_scout = variant in rollout.untried and present.by_variant[variant][Stage.WAITING]
        if present.waiting > free or needs_scout:
            machines.update(db, which, wave=0)
        elif present.waiting + present.passed_over > free:  # delayed machines take turns
            turn_is_over = machines.in_stage_before(seconds - rollout.rules.patience_seconds)
            machines.update(db, which & turn_is_over, wave=0)


def _has_ordinary_place(bucket: Bucket, rollout: Rollout) -> bool:
    """Return whether the machines of a bucket have a place, and are not canaries."""
    return waves.has_place(bucket, rollout) and not waves.is_canary(bucket, rollout)


def excuse(db: Connection, rollout: Rollout) -> int:
    """Mark all bad and doubtful results as excused, and return their number."""
    excused = 0
    for bucket in buckets(db, rollout):
        if waves.stage_of(bucket, rollout) in (Stage.BAD, *waves.DOUBTS):
            excused += machines.update(db, machines.in_bucket(bucket), stage=Stage.EXCUSED)
    return excused


def settle(db: Connection, rollout: Rollout) -> None:
    """Mark the machines that have installed the version, so that later trouble does not count."""
    for bucket in buckets(db, rollout):
        if bucket.rollout == rollout.id and bucket.stage in (*waves.STARTED, Stage.HEALTHY):
            machines.update(db, machines.in_bucket(bucket), settled=1)
