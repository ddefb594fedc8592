"""Decide which disk of a mirror is right if they differ."""

from __future__ import annotations

from collections.abc import Sequence

from proa.machine.disks.member import Member

USUAL_WAIT = 30.0
LONGEST_WAIT = 180.0


def current(disks: Sequence[Member]) -> list[Member]:
    """Return the disks whose ROOT has the newest data, the most complete one first."""
    known = [(disk, disk.raid) for disk in disks if disk.raid]
    whole = [(disk, raid) for disk, raid in known if raid.whole]
    if not whole:
        return []
    best, newest = max(whole, key=lambda pair: (pair[1].events, pair[1].alone))
    if newest.alone:
        return [best]
    # A power cut can come between the writes of the two superblocks.
    close = (disk for disk, raid in known if raid.events + 1 >= newest.events and not raid.alone)
    return [best, *(disk for disk in close if disk is not best)]


def seconds_to_wait(disks: Sequence[Member]) -> float:
    """Return how long a boot waits for more disks than these."""
    chosen = current(disks)
    if not chosen:
        return LONGEST_WAIT
    if len(chosen) > 1:
        return 0.0
    # Even a disk that has run alone may be the outdated one, so a single disk always waits.
    is_settled = chosen[0].raid is not None and chosen[0].raid.alone and len(disks) > 1
    return 0.0 if is_settled else USUAL_WAIT


def source(active: Sequence[Member], preferred: str) -> Member:
    """Return the disk with the newest slots and ESP, among those that md uses."""
    return max(active, key=lambda d: (d.stamp.count, d.stamp.complete, d.name == preferred))


def has_own_data(disk: Member) -> bool:
    """Return whether a disk that md does not use has changes that the mirror lacks."""
    return disk.raid is not None and disk.raid.alone
