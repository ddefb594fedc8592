"""Decide which disk of a mirror is right if they differ."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence

from proa.machine.disks.member import Member, Superblock

USUAL_WAIT = 30.0
LONGEST_WAIT = 180.0
MANY_EVENTS = 2000
"""md counts two events for each burst of writes. A boot makes some dozens."""


def current(disks: Sequence[Member]) -> list[Member]:
    """Return the disks whose ROOT has the newest data, the most complete one first."""
    with_raid = [(disk, disk.raid) for disk in disks if disk.raid]
    with_raid.sort(key=lambda pair: (pair[1].whole, pair[1].events, pair[1].alone), reverse=True)
    if not with_raid or not with_raid[0][1].whole:
        return []
    for (one, first), (other, second) in itertools.combinations(with_raid, 2):
        if first.whole and _were_together(first, second):
            return [one, other]
    best, busiest = with_raid[0]
    if busiest.alone:
        # A disk that was already outdated when it began to run alone must have done much more.
        rivals = [
            d for d, raid in with_raid if raid.alone and raid.events + MANY_EVENTS > busiest.events
        ]
        best = min(rivals, key=lambda disk: disk.alone_since or math.inf)
    return [best]


def _were_together(one: Superblock, other: Superblock) -> bool:
    # A power cut can come between the writes of the two superblocks.
    return not one.alone and not other.alone and abs(one.events - other.events) <= 1


def seconds_to_wait(disks: Sequence[Member]) -> float:
    """Return how long a boot waits for more disks than these."""
    current_disk = current(disks)
    if not current_disk:
        return LONGEST_WAIT
    if len(current_disk) > 1:
        return 0.0
    # Even a disk that has run alone may be the outdated one, so a single disk always waits.
    is_settled = current_disk[0].raid is not None and current_disk[0].raid.alone and len(disks) > 1
    return 0.0 if is_settled else USUAL_WAIT


def source(active: Sequence[Member], preferred: str) -> Member:
    """Return the disk with the newest slots and ESP, among those that md uses."""
    return max(active, key=lambda d: (d.stamp.count, d.stamp.complete, d.name == preferred))


def has_own_data(disk: Member) -> bool:
    """Return whether a disk that md does not use has changes that the mirror lacks."""
    return disk.raid is not None and disk.raid.alone
