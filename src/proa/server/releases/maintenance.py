"""Operations for removing old releases, and for reviewing what a key has signed."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import timedelta

from proa.server.context import RequestContext
from proa.server.model import Trust, stamp
from proa.server.releases import publications
from proa.server.store import channels, machines
from proa.wire import words
from proa.wire.publication import Revision

SEEN_WITHIN = timedelta(days=30)


@dataclass(frozen=True)
class Swept:
    """The size of the deleted files in bytes."""

    freed: int


def versions_in_use(context: RequestContext) -> dict[str, list[str]]:
    """List the versions that channels, rollouts, pins, machines and `proa sign` need, and why."""
    uses = defaultdict[str | None, list[str]](list)
    with context.store.read() as db:
        for channel in channels.channels(db).values():
            uses[channel.version].append(f"channel {channel.name}")
        current = channels.current_rollouts(db)
        queued = channels.queued_rollouts(db)
        buckets = machines.buckets(db)
        # Otherwise, invented machines could keep all releases on the disk.
        is_open = all(bucket.trust is Trust.PENDING for bucket in buckets)
        seen = machines.versions_seen(db, stamp(context.now - SEEN_WITHIN), pending=is_open)
    for rollout in (*current.values(), *queued.values()):
        uses[rollout.version].append(f"rollout on {rollout.channel}")
        uses[rollout.previous].append(f"before the rollout on {rollout.channel}")
    for release in publications.list_waiting(context):
        uses[release.version].append(f"waits for its rollout on {release.channel}")
    counts = {how: Counter[str]() for how in ("pinned on", "runs on", "staged on")}
    for bucket, number in buckets.items():
        counts["pinned on"][bucket.pin] += number
    for running, staged, number in seen:
        counts["runs on"][running] += number
        counts["staged on"][staged] += number
    for how, counted in counts.items():
        for name, number in (+counted).items():
            uses[name].append(f"{how} {words.count(number)}")
    # Machines can report any text as their version.
    versions = context.reader.read().versions
    return {name: reasons for name, reasons in uses.items() if name and name in versions}


def sweep_repository(context: RequestContext) -> Swept:
    """Delete the files of removed and withdrawn releases, and old metadata."""
    freed = publications.publisher(context).sweep(versions_in_use(context), context.now)
    if freed:
        publications.audit(context, "files", f"deleted {words.size(freed)} of old files")
    return Swept(freed)


def list_revisions(context: RequestContext) -> list[Revision]:
    """List the versions of the targets metadata that the server has, and when it got them."""
    return publications.publisher(context).revisions()
