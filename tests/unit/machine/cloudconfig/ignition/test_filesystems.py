"""File systems in Ignition and Butane configs are created and mounted."""

from __future__ import annotations

import json
from typing import Any

import pytest

from proa.machine.cloudconfig.changes import Directory, FileSystem, MountLine, SetMounts
from support.cloudconfig import plan

DATA = "/dev/disk/by-partlabel/data"
HEAD = "variant: fcos\nversion: 1.4.0\n"


def changes(*file_systems: Any, **storage: Any) -> list[Any]:
    document = {
        "ignition": {"version": "3.4.0"},
        "storage": {"filesystems": file_systems, **storage},
    }
    result = plan(json.dumps(document).encode())
    assert [str(problem) for problem in result.problems] == []
    return list(result.changes)


def problems(*file_systems: Any) -> list[str]:
    document = {"ignition": {"version": "3.4.0"}, "storage": {"filesystems": file_systems}}
    return [
        str(problem).partition(": ")[2] for problem in plan(json.dumps(document).encode()).problems
    ]


def butane(body: str) -> list[Any]:
    result = plan(f"{HEAD}{body}".encode())
    assert [str(problem) for problem in result.problems] == []
    return list(result.changes)


def test_a_file_system_is_mounted_before_directories_are_created_on_it() -> None:
    file_system = {
        "device": DATA,
        "format": "ext4",
        "path": "/srv/data",
        "wipeFilesystem": True,
        "label": "DATA",
        "uuid": "8b1bd4ee-9a2b-4a5a-a5b7-6ac1e5a0c1d2",
        "options": ["-m", "0"],
        "mountOptions": ["noatime", "discard"],
    }
    line = MountLine(DATA, "/srv/data", "ext4", "noatime,discard,nofail", "0", "2")
    options = ("-m", "0", "-U", "8b1bd4ee-9a2b-4a5a-a5b7-6ac1e5a0c1d2")
    assert changes(file_system, directories=[{"path": "/srv/data/web"}]) == [
        FileSystem(DATA, "ext4", "DATA", "none", overwrite=True, options=options),
        SetMounts((line,)),
        line,
        Directory("/srv/data/web"),
    ]


def test_a_file_system_without_a_path_is_not_mounted() -> None:
    assert changes({"device": DATA, "format": "vfat"}) == [
        FileSystem(DATA, "vfat", partition="none")
    ]
    assert changes({"device": DATA, "format": "swap", "label": "swap"}) == [
        FileSystem(DATA, "swap", "swap", "none")
    ]


def test_nested_mounts_are_in_the_right_order() -> None:
    inner = {"device": "/dev/vdc", "format": "ext4", "path": "/srv/a/b"}
    outer = {"device": "/dev/vdb", "format": "ext4", "path": "/srv/a"}
    mounts = [change.where for change in changes(inner, outer) if isinstance(change, MountLine)]
    assert mounts == ["/srv/a", "/srv/a/b"]


def test_with_mount_unit_mounts_and_enables_swap() -> None:
    body = f"""
storage:
  filesystems:
    - {{device: {DATA}, format: ext4, path: /srv/data, with_mount_unit: true}}
    - {{device: /dev/disk/by-partlabel/swap, format: swap, with_mount_unit: true}}
"""
    swap = MountLine("/dev/disk/by-partlabel/swap", "none", "swap", "sw,nofail", "0", "0")
    data = MountLine(DATA, "/srv/data", "ext4", "defaults,nofail")
    assert butane(body)[2:] == [SetMounts((data, swap)), data, swap]


def test_a_cloud_config_may_create_the_partitions() -> None:
    config = json.dumps(
        {
            "ignition": {"version": "3.4.0"},
            "storage": {"filesystems": [{"device": "/dev/vdb1", "format": "ext4"}]},
        }
    )
    message = (
        "Content-Type: multipart/mixed; boundary=b\n\n--b\n\n#cloud-config\n"
        "disk_setup: {/dev/vdb: {table_type: gpt, layout: true}}\nmounts: [[/dev/vdc, /srv/c]]\n"
        f"--b\n\n{config}\n--b--\n"
    )
    result = plan(message.encode())
    assert result.problems == ()
    assert [type(change).__name__ for change in result.changes] == [
        *("Disk", "FileSystem", "SetMounts", "MountLine")
    ]


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"device": "/dev/../etc"}, '.device "/dev/../etc" is not a device like /dev/disk/by-id/…'),
        ({"device": "vdb"}, '.device "vdb" is not a device like /dev/disk/by-id/…'),
        ({"device": None}, " has no device"),
        ({"format": "btrfs"}, '.format "btrfs" is not supported; use one of ext4, xfs, vfat, swap'),
        ({"format": "none"}, '.format "none" is not supported; use one of ext4, xfs, vfat, swap'),
        (
            {"label": "twelve bytes", "format": "vfat"},
            '.label "twelve bytes" is not a label of at most 11',
        ),
        ({"device": "/dev/disk/by-label/ROOT"}, ".device is on the boot disk"),
        ({"uuid": "1234"}, '.uuid "1234" is not a valid UUID for ext4'),
        (
            {"path": "/var"},
            ".path: /var is in use when the boot starts; mount a directory below it",
        ),
        (
            {"path": "/usr/x"},
            '.path "/usr/x" is part of the read-only system; put it under /usr/local',
        ),
        ({"mountOptions": ["a b"]}, ".mountOptions[0] is not valid in fstab"),
        ({"format": "swap", "path": "/srv/a"}, ".path is not valid for swap"),
        ({"with_mount_unit": True}, ".with_mount_unit is not a known key; ignored"),
    ],
)
def test_errors_in_file_systems_name_the_key(keys: Any, expected: str) -> None:
    (problem,) = problems({"device": DATA, "format": "ext4", **keys})
    assert problem.partition(": ")[2].startswith(f"storage.filesystems[0]{expected}")


def test_a_device_can_only_be_used_once() -> None:
    file_system = {"device": DATA, "format": "ext4"}
    assert problems(file_system, file_system) == [
        "error: storage.filesystems[1].device is already used by storage.filesystems[0]"
    ]


def test_with_mount_unit_needs_a_path() -> None:
    body = f"storage: {{filesystems: [{{device: {DATA}, format: ext4, with_mount_unit: true}}]}}"
    (problem,) = plan(f"{HEAD}{body}".encode()).problems
    assert problem.message == "storage.filesystems[0] needs a path to be mounted"


@pytest.mark.parametrize("uuid", ["2E24-EC82", "2E24EC82"])
def test_vfat_has_a_short_uuid_and_a_label_with_spaces(uuid: str) -> None:
    assert changes({"device": DATA, "format": "vfat", "label": "MY OWN DATA", "uuid": uuid}) == [
        FileSystem(DATA, "vfat", "MY OWN DATA", "none", options=("-i", "2E24EC82"))
    ]
