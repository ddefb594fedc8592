"""The newest disk of a mirror wins, and no disk with other data is overwritten."""

from __future__ import annotations

import itertools
from uuid import UUID

import pytest

from proa.machine.disks import choose, status
from proa.machine.disks.member import Member, Stamp, Superblock
from proa.machine.disks.raid import State

ID = UUID(int=1)


def disk(name, events=10, *, whole=True, alone=False, count=1, complete=True, since=0):
    raid = None if events is None else Superblock(ID, events, whole, alone)
    return Member(name, Stamp(ID, count, complete=complete), raid, {}, since)


@pytest.mark.parametrize(
    ("disks", "expected", "wait"),
    [
        ([disk("a"), disk("b")], {"a", "b"}, 0),
        ([disk("a", 11), disk("b")], {"a", "b"}, 0),
        ([disk("a")], {"a"}, 30),
        ([disk("a", 11, alone=True), disk("b")], {"a"}, 0),
        ([disk("a", 50, alone=True), disk("b", 20, alone=True, count=99)], {"a"}, 0),
        ([disk("a", 20, alone=True, since=1), disk("b", 90, alone=True, since=2)], {"a"}, 0),
        ([disk("a", 20, alone=True, since=1), disk("b", 90, alone=True)], {"a"}, 0),
        ([disk("a", 20, alone=True, since=1), disk("b", 9000, alone=True, since=2)], {"b"}, 0),
        ([disk("a", 50), disk("b", 50), disk("old", 9000, alone=True)], {"a", "b"}, 0),
        ([disk("a", 50), disk("b", 51, whole=False)], {"a", "b"}, 0),
        ([disk("a", 50, alone=True), disk("b", None)], {"a"}, 0),
        ([disk("a", 50), disk("b", 50), disk("old", 10)], {"a", "b"}, 0),
        ([disk("a", 50), disk("old", 10)], {"a"}, 30),
        ([disk("b", 50, whole=False)], set(), 180),
        ([disk("a", alone=True)], {"a"}, 30),
    ],
    ids=[
        "equal",
        "power cut between the superblocks",
        "one is missing",
        "one is outdated",
        "both have run alone",
        "the outdated one has run alone later",
        "the outdated one has not recorded since when",
        "the outdated one has long taken over",
        "the replaced disk has run elsewhere",
        "rebuild",
        "replacement before its rebuild",
        "the replaced disk returns",
        "the replaced disk returns instead of the new one",
        "only half a copy",
        "the other one may have run alone for longer",
    ],
)
def test_md_gets_only_the_disks_with_the_newest_data(disks, expected, wait):
    for order in itertools.permutations(disks):
        assert {one.name for one in choose.current(order)} == expected
        assert choose.seconds_to_wait(order) == wait


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (disk("other"), "booted"),
        (disk("other", count=0), "booted"),
        (disk("other", count=2), "other"),
    ],
)
def test_the_boot_disk_is_the_source_unless_it_has_missed_a_change(other, expected):
    assert choose.source([other, disk("booted")], "booted").name == expected


def test_a_disk_that_has_only_got_the_boot_files_is_not_the_source():
    assert choose.source([disk("booted", complete=False), disk("other")], "booted").name == "other"


def test_only_a_disk_that_has_run_alone_has_data_to_lose():
    assert choose.has_own_data(disk("a", alone=True))
    assert not choose.has_own_data(disk("a"))
    assert not choose.has_own_data(disk("a", None))


@pytest.mark.parametrize(
    ("states", "notes", "expected"),
    [
        ({"a": State.ACTIVE, "b": State.ACTIVE}, {}, ""),
        ({"a": State.ACTIVE, "b": State.ACTIVE}, {"c": status.OWN_DATA}, ""),
        ({"a": State.ACTIVE, "b": State.ACTIVE, "c": State.FAILED}, {}, ""),
        ({"a": State.ACTIVE}, {}, "the mirror has lost a disk"),
        ({"a": State.ACTIVE, "b": State.FAILED}, {}, "the mirror has lost a disk"),
        ({"a": State.ACTIVE, "b": State.REBUILDING}, {}, "the mirror is being rebuilt"),
        ({"a": State.ACTIVE, "b": State.ACTIVE}, {"b": "is full"}, "/dev/b is full"),
    ],
)
def test_a_mirror_has_a_problem_unless_two_disks_have_everything(states, notes, expected):
    assert status.mirror_problem(states, notes) == expected
