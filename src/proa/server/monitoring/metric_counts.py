"""Count machines and rollouts for the metrics. This reads bucket counts, never machines."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from proa.server.model import Bucket, Channel, Rollout
from proa.server.repository.catalogue import Catalogue
from proa.server.store import channels, machines
from proa.server.store.database import Store
from proa.server.updates import waves
from proa.server.updates.waves import Tally

OTHER = "(other)"
"""Stands for unknown groups, versions and variants. Anybody can invent any number of those."""


@dataclass(frozen=True)
class MetricCounts:
    """The numbers behind the metrics."""

    machines: Counter[tuple[str, ...]] = field(default_factory=Counter)
    """By group, version, status and trust."""
    missing: Counter[tuple[str, ...]] = field(default_factory=Counter)
    """By group and trust."""
    behind: Counter[tuple[str, ...]] = field(default_factory=Counter)
    """By group and trust."""
    degraded: Counter[tuple[str, ...]] = field(default_factory=Counter)
    """By group and trust."""
    variants: Counter[tuple[str, ...]] = field(default_factory=Counter)
    """By group, variant and trust."""
    rollouts: list[tuple[Rollout, list[Tally]]] = field(default_factory=list)
    """Each rollout with the counts of its waves."""


def collect(store: Store, catalogue: Catalogue) -> MetricCounts:
    """Return the counts of all machines, and of the current and queued rollouts."""
    with store.read() as db:
        buckets = machines.buckets(db)
        followed = channels.followed(db)
        rollouts = [*channels.current_rollouts(db).values(), *channels.queued_rollouts(db).values()]
    counts = MetricCounts()
    versions = catalogue.versions
    variants = {name for release in catalogue.releases.values() for name in release.variants}
    for bucket, number in buckets.items():
        channel = followed.get(bucket.group_name)
        group = bucket.group_name if channel else OTHER
        version = bucket.version if bucket.version in versions else OTHER
        counts.machines[group, version, bucket.status, bucket.trust] += number
        variant = bucket.variant if bucket.variant in variants else OTHER
        counts.variants[group, variant, bucket.trust] += number
        counts.degraded[group, bucket.trust] += number if bucket.degraded else 0
        counts.missing[group, bucket.trust] += number if bucket.missing else 0
        counts.behind[group, bucket.trust] += (
            number if _is_behind(bucket, channel, catalogue) else 0
        )
    for rollout in rollouts:
        groups = {name for name, channel in followed.items() if channel.name == rollout.channel}
        own = {bucket: number for bucket, number in buckets.items() if bucket.group_name in groups}
        counts.rollouts.append((rollout, waves.tally(own, rollout) if rollout.current else []))
    return counts


def _is_behind(bucket: Bucket, channel: Channel | None, catalogue: Catalogue) -> bool:
    """Return whether machines still check for updates, but lack the release of their channel."""
    release = catalogue.releases.get(channel.version or "") if channel else None
    if release is None or bucket.pin or bucket.missing:
        return False
    fits = waves.may_fit(bucket, release.architecture)
    return fits and waves.is_older(bucket.version, release.version)
