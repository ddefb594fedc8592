"""Prepare a member's data for etcd 3.6: the program of ``proa-etcd-data.service``.

etcd 3.5 keeps two lists of members. It reads one, and etcd 3.6 reads the other, in the database.
Before 3.5.20, a learner that is promoted stays a learner in the database, and no request changes
that. So this program corrects the database before each start of etcd. See decision 27.
"""

from __future__ import annotations

import json
import mmap
import os
import sys
from collections.abc import Collection
from pathlib import Path

from proa.machine.cluster import bolt
from proa.machine.system import file_locks

VOTERS = "/var/lib/proa/cluster/voters"
"""The IDs of the members that vote. A voter never becomes a learner again."""
DATABASE = "member/snap/db"

_LEARNER = b'"isLearner":true'


def main() -> int:
    """Correct the data. Fail only if this release's etcd must not open it."""
    database = Path(os.environ["ETCD_DATA_DIR"], DATABASE)
    if not database.exists():
        return 0
    if not Path(VOTERS).exists():
        return _check_unprepared(database)
    try:
        if count := store_promotions(database, Path(VOTERS).read_text().split()):
            print(f"recorded the promotion of {count} members")
    except (OSError, ValueError) as error:
        print(f"{database} was not checked: {error}")
    return 0


def _check_unprepared(database: Path) -> int:
    """Fail after an update that has skipped this step, so that the machine rolls back."""
    from proa.machine.system.machine import System
    from proa.machine.update import etcd

    if etcd.installed(System()) < etcd.WITHOUT_V2 or not _is_from_3_5(database):
        return 0
    print("etcd's data is not ready for 3.6: update to the last release with etcd 3.5 first")
    return 1


def _is_from_3_5(database: Path) -> bool:
    with database.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
        return any(data[place] == b"3.5.0" for place in bolt.values(data, b"cluster"))


def stored_members(database: Path) -> dict[str, bool]:
    """Return the IDs of the members that etcd 3.6 would find, and whether each is a learner."""
    with database.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
        documents = [json.loads(data[place]) for place in bolt.values(data, b"members")]
    return {str(member["id"]): bool(member.get("isLearner")) for member in documents}


def store_promotions(database: Path, voters: Collection[str]) -> int:
    """Remove the mark of a learner from voters, and return their number.

    Raises OSError while etcd runs.
    """
    with file_locks.acquire(database, create=None, timeout=0), database.open("r+b") as file:
        with mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
            marks = [
                place.start + data[place].index(_LEARNER)
                for place in bolt.values(data, b"members")
                if _LEARNER in data[place] and str(json.loads(data[place])["id"]) in voters
            ]
        for mark in marks:
            # etcd ignores a field with another name, and a power cut cannot tear a single byte.
            os.pwrite(file.fileno(), b"_", mark + 1)
            os.fsync(file.fileno())
    return len(marks)


if __name__ == "__main__":
    sys.exit(main())
