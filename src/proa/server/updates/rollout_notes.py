"""Notes about the machines that a rollout leaves out, or cannot control."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from sqlalchemy import Connection

from proa.server.model import (
    Bucket,
    Rollout,
    RolloutState,
    Status,
)
from proa.server.repository.catalogue import Catalogue
from proa.server.updates import membership, variants, waves
from proa.server.updates.earlier_releases.unsigned import count_unstoppable
from proa.server.updates.evidence import Evidence
from proa.server.updates.waves import among
from proa.wire.text import printable
from proa.wire.words import count

_MAX_UNFIT = 3


def unfit(rollout: Rollout, buckets: Mapping[Bucket, int]) -> list[str]:
    """Return a note for each reason why machines cannot get the version in their variant."""
    counts = Counter[str]()
    for bucket, number in buckets.items():
        if waves.is_left_out(bucket, rollout):
            blocker = variants.blocker(bucket, rollout.version, rollout.variants)
            remedy = variants.remedy(bucket, rollout.version, rollout.variants)
            counts[f"{blocker}. {remedy}"] += number
    return [
        printable(f"{count(number)} cannot get this release: {text}")
        for text, number in counts.most_common(_MAX_UNFIT)
    ]


def about_variants(db: Connection, evidence: Evidence) -> Iterator[str]:
    """Yield notes about unsuitable, changing and untried variants."""
    rollout = evidence.rollout
    is_offered = rollout.current and rollout.state in (*waves.LIVE, RolloutState.DONE)
    if not is_offered and rollout.state is not RolloutState.QUEUED:
        return
    buckets = membership.buckets(db, rollout)
    yield from unfit(rollout, buckets)
    switching = Counter[tuple[str, str]]()
    for bucket, number in buckets.items():
        if waves.needs(bucket, rollout):
            switching[bucket.variant, waves.variant_of(bucket, rollout)] += number
    for (old, new), number in switching.items():
        if old and new and old != new:
            yield f"{count(number)} will change from the variant {old} to {new}, and keep that."
    behind = (bucket for bucket in buckets if waves.is_older(bucket.version, rollout.version))
    needed = {waves.variant_of(bucket, rollout) for bucket in behind}
    if not rollout.current:
        return
    for name in rollout.untried:
        has_scout = among(evidence.by_variant[name], (*waves.PENDING, *waves.TRIED))
        if name in needed and not has_scout:
            yield (
                f"No machine can try the variant {name} now, so the rollout does not wait for it. "
                f"See `proa machines --variant {name}`."
            )


def about_way_back(
    rollout: Rollout, buckets: Mapping[Bucket, int], catalogue: Catalogue
) -> Iterator[str]:
    """Yield notes about the machines that cannot follow a rollout that was rolled back."""
    release = catalogue.releases.get(rollout.previous)
    counts = Counter[str]()
    if rollout.state is not RolloutState.TAKEN_BACK or release is None:
        return
    for bucket, number in buckets.items():
        is_due = bucket.version == rollout.version and not bucket.pin
        if is_due and not variants.fits(bucket, release.variants):
            counts[variants.blocker(bucket, release.version, release.variants)] += number
    for reason, number in counts.most_common(_MAX_UNFIT):
        yield (
            f"{count(number)} cannot return: {reason}. Choose another release for them with "
            "`proa repo allow-back` and `proa machines pin --version`."
        )


def about_machines(
    rollout: Rollout, counted: Mapping[Bucket, int], unsigned: int, unapproved: int
) -> Iterator[str]:
    """Yield notes about unsigned and unapproved machines, and about failed downloads."""
    unstoppable = count_unstoppable(counted)
    if unstoppable and rollout.state is not RolloutState.DONE:
        yield (
            f"{count(unstoppable)} may start {rollout.version} even after a stop, because "
            "releases that cannot sign do not unstage. "
            "See `proa machines --stage staged --trust unsigned`."
        )
    if rollout.state is RolloutState.TAKEN_BACK:
        return
    if unsigned:
        yield (
            f"This rollout depends on unsigned reports from {count(unsigned)}: anybody who knows "
            "their IDs can report for them. See `proa machines --trust unsigned`."
        )
    if unapproved:
        yield (
            f"Not approved: {count(unapproved)}. Such machines get {rollout.version} when the "
            "rollout is done, and their reports do not count. "
            "See `proa machines --trust pending`."
        )
    stuck = (
        number
        for bucket, number in counted.items()
        if bucket.status is Status.FAILED and waves.needs(bucket, rollout)
    )
    if failed := sum(stuck):
        yield f"The last download failed on {count(failed)}. See `proa machines --status failed`."
