"""Which disks are erased, and how they are found after kexec."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from proa.install import disks
from proa.install.disks import Disk, Layout

VOLUME = {"name": "vg-root", "type": "lvm", "mountpoint": "/"}
ARRAYS: list[dict[str, Any]] = [
    {"name": "md0", "type": "raid1", "mountpoint": "[SWAP]"},
    {"name": "md1", "type": "raid1", "mountpoint": "/boot"},
    {"name": "md2", "type": "raid1", "children": [VOLUME]},
]
RAID = "vg-root lvm\nmd2 raid1\nsda3 part\nsda disk\nsdb3 part\nsdb disk"
SINGLE = "sda1 part\nsda disk"


def entry(name: str, *contents: dict[str, Any], **more: str) -> dict[str, Any]:
    """Return what lsblk prints for a disk with one partition for each of ``contents``."""
    children = [
        {"name": f"{name}{number}", "type": "part", "children": [content] if content else []}
        for number, content in enumerate(contents, 1)
    ]
    disk = {"name": name, "type": "disk", "size": 1 << 40, "log-sec": 512, "serial": f"S-{name}"}
    return {**disk, "children": children, **more}


def layout(stack: str, *entries: dict[str, Any], mirror: str = "") -> Layout:
    """Return a layout in which disks with equally many partitions have the same table."""
    starts = "".join(f"{one['name']} hash{len(one['children'])}  -\n" for one in entries)
    return disks.layout(disks.parse(starts + json.dumps({"blockdevices": entries})), stack, mirror)


PAIR = (entry("sda", *ARRAYS), entry("sdb", *ARRAYS))
SYSTEM = entry("sda", {})


@pytest.mark.parametrize("mirror", ["", "sdb"])
def test_a_system_on_raid_1_is_replaced_on_both_disks(mirror: str) -> None:
    server = layout(RAID, *PAIR, entry("sdc"), mirror=mirror)
    assert not list(disks.preflight_errors(server))
    assert [disk.name for disk in server.targets] == ["sda", "sdb"]


def test_a_second_disk_is_erased_only_on_request() -> None:
    assert len(layout(SINGLE, SYSTEM, entry("sdb")).targets) == 1
    server = layout(SINGLE, SYSTEM, entry("sdb"), mirror="sdb")
    assert not list(disks.preflight_errors(server))
    assert len(server.targets) == 2


@pytest.mark.parametrize(
    ("server", "reason"),
    [
        (layout(RAID.replace("raid1", "raid0"), *PAIR), "RAID 0 across sda, sdb; reinstall"),
        (layout(RAID.replace("raid1", "raid10"), *PAIR), "RAID 10 across"),
        (layout(RAID.replace("md2 raid1", ""), *PAIR), "a volume across"),
        (layout(RAID + "\nsdc disk", *PAIR, entry("sdc", *ARRAYS)), "across sda, sdb, sdc"),
        (layout(RAID, *PAIR, entry("sdc"), mirror="sdc"), "omit --mirror"),
        (layout(SINGLE, SYSTEM, entry("sdb"), mirror="sda"), "not sda; other disks: sdb"),
        (layout(SINGLE, SYSTEM, entry("sdb", {}), mirror="sdb1"), "whole disk, not sdb1"),
        (layout(SINGLE, SYSTEM, entry("sdb", mountpoint="/srv"), mirror="sdb"), "in use for /srv"),
        (layout(SINGLE, SYSTEM, entry("sdb", size="1000"), mirror="sdb"), "needs 6.5 GB"),
        (layout(SINGLE, SYSTEM, entry("sdb", {}, serial="S-sda")), "detach it first"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_disks_that_cannot_be_used(server: Layout, reason: str) -> None:
    (found,) = disks.preflight_errors(server)
    assert reason in found


def renamed(server: Layout, *order: int) -> list[Disk]:
    """Return some of the disks in a new order, with the names vda, vdb and so on."""
    return [replace(server.disks[old], name=f"vd{'abc'[new]}") for new, old in enumerate(order)]


def test_identical_disks_are_found_without_serial_numbers() -> None:
    server = layout(RAID, *({**disk, "serial": None} for disk in PAIR), entry("sdc"))
    assert disks.identify(server, renamed(server, 2, 1, 0)) == ["vdb", "vdc"]


def test_the_serial_number_distinguishes_empty_disks() -> None:
    server = layout(SINGLE, SYSTEM, entry("sdb"), entry("sdc"), mirror="sdb")
    assert disks.identify(server, renamed(server, 2, 0, 1)) == ["vdb", "vdc"]


def test_a_missing_disk_is_never_replaced_by_its_twin() -> None:
    server = layout(SINGLE, SYSTEM, entry("sdb"), entry("sdc"), mirror="sdb")
    assert not disks.identify(server, renamed(server, 0, 2))
    mirrored = layout(RAID, *PAIR)
    assert not disks.identify(mirrored, renamed(mirrored, 1))
