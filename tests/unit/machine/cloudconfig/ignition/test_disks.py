"""Partitions, RAID and LUKS of Ignition and Butane become one change, or reject the config."""

from __future__ import annotations

import json
from urllib.parse import quote

import pytest

from proa.machine.cloudconfig import later
from proa.machine.cloudconfig.changes import (
    Array,
    Partition,
    PartitionTable,
    Storage,
    Volume,
    fingerprint,
)
from proa.machine.cloudconfig.plan import Inputs, Plan, plan_for
from support.cloudconfig import plan, problems_of

HEAD = "variant: fcos\nversion: 1.5.0\n"
MIRROR = "name: a, level: raid1, devices: [/dev/vdb, /dev/vdc]"


def storage_of(planned: Plan) -> Storage:
    assert not planned.refused, planned.problems
    (storage,) = (change for change in planned.changes if isinstance(change, Storage))
    return storage


def test_version_2_counts_sectors_and_names_levels_like_mdadm() -> None:
    part = {"label": "raid.1.1", "number": 1, "size": 20480, "start": 0}
    devices = ["/dev/disk/by-partlabel/raid.1.1", "/dev/sdc"]
    storage = {
        "disks": [{"device": "/dev/sdb", "wipeTable": True, "partitions": [part]}],
        "raid": [{"name": "data", "level": "stripe", "devices": devices, "options": ["--verbose"]}],
    }
    config = json.dumps({"ignition": {"version": "2.2.0"}, "storage": storage})
    assert storage_of(plan(config.encode())) == Storage(
        (PartitionTable("/dev/sdb", (Partition("raid.1.1", 1, 10),), overwrite=True),),
        (Array("data", "raid0", tuple(devices), options=("--verbose",)),),
    )


def test_partitions_without_a_number_come_last() -> None:
    parts = "{label: rest}, {label: b, number: 2, size_mib: 9}, {label: a, number: 1, size_mib: 9}"
    config = f"{HEAD}storage: {{disks: [{{device: /dev/vdb, partitions: [{parts}]}}]}}"
    (table,) = storage_of(plan(config.encode())).tables
    assert [part.label for part in table.partitions] == ["b", "a", "rest"]


def test_a_file_system_on_the_encrypted_root_gets_a_warning() -> None:
    config = f"{HEAD}storage: {{filesystems: [{{device: /dev/mapper/root, format: ext4}}]}}"
    assert "is on the boot disk" in plan(config.encode()).problems[0].message


def test_butane_and_cloud_config_mean_the_same() -> None:
    butane = """storage:
      luks: [{name: a, device: /dev/vdb, key_file: {inline: secret}, clevis: {tpm2: true}}]
      filesystems: [{device: /dev/mapper/a, format: xfs, label: DATA}]"""
    cloud = """#cloud-config
proa: {storage: {luks: [{name: a, device: vdb, key: secret, tpm2: true}]}}
fs_setup: [{device: /dev/mapper/a, filesystem: xfs, label: DATA, partition: none}]"""
    one, other = (storage_of(plan(text.encode())) for text in (HEAD + butane, cloud))
    assert one == other
    (restored,) = later.load(later.dump([one]))
    assert [storage.volumes[0].key for storage in (one, other, restored)] == 3 * [b"secret"]


def test_a_key_is_neither_shown_nor_remembered() -> None:
    volume = Volume("a", "/dev/vdb", b"secret")
    assert "secret" not in repr(volume)
    assert fingerprint(volume) == fingerprint(Volume("a", "/dev/vdb"))
    assert Storage(volumes=(volume,)).has_password


def test_a_key_is_downloaded_before_anything_is_changed() -> None:
    luks = "{name: a, device: /dev/vdb, key_file: {source: 'https://keys.example/a'}}"
    config = f"{HEAD}storage: {{luks: [{luks}]}}".encode()
    offline = plan(config)
    assert (offline.needs_network, offline.changes) == (True, ())
    online = plan_for(Inputs(config, fetch=lambda url: b"\xff\n"))
    assert storage_of(online).volumes[0].key == b"\xff\n"


def test_a_child_is_merged_by_device_name_and_partition_number() -> None:
    def config(partitions: object, devices: list[str], **ignition: object) -> str:
        disks = [{"device": "/dev/vdb", "partitions": partitions}]
        raid = [{"name": "a", "level": "raid1", "devices": devices}]
        storage = {"disks": disks, "raid": raid}
        return json.dumps({"ignition": {"version": "3.4.0", **ignition}, "storage": storage})

    child = config([{"number": 1, "sizeMiB": 9}, {"label": "b"}], ["/dev/vdc", "/dev/vdd"])
    merge = {"merge": [{"source": f"data:,{quote(child)}"}]}
    parent = config([{"number": 1, "label": "a"}], ["/dev/vdc"], config=merge)
    storage = storage_of(plan(parent.encode()))
    assert storage.tables[0].partitions == (Partition("a", 1, 9), Partition("b"))
    assert storage.arrays[0].devices == ("/dev/vdc", "/dev/vdd")


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("luks: [{name: root, device: /dev/vdb}]", "proa-install --mirror and --encrypt"),
        ("luks: [{name: a, device: /dev/disk/by-partlabel/root}]", "proa-install"),
        ("raid: [{name: usr-a, level: raid1, devices: [/dev/vdb, /dev/vdc]}]", "reserved"),
        ("disks: [{device: /dev/vdb, partitions: [{label: ROOT}]}]", "reserved"),
        ("disks: [{device: /dev/disk/by-id/coreos-boot-disk}]", "reserved"),
        (
            f"raid: [{{{MIRROR}}}], filesystems: [{{device: /dev/md/a, format: xfs, label: ROOT}}]",
            "proa-install",
        ),
        ("luks: [{name: a, device: /dev/vdb, clevis: {tang: [{url: 'http://a'}]}}]", "tpm2"),
        ("luks: [{name: a, device: /dev/vdb, clevis: {custom: {pin: sss}}}]", "tpm2"),
        ("luks: [{name: a, device: /dev/vdb, clevis: {tpm2: true, threshold: 2}}]", "must be 1"),
        ("luks: [{name: a, device: /dev/vdb, key_file: {inline: ''}}]", "is empty"),
        ("luks: [{name: a, device: /dev/vdb, options: [--header=/dev/vda]}]", "not supported"),
        ("disks: [{device: /dev/vdb, partitions: [{number: 1, resize: true}]}]", "not supported"),
        ("disks: [{device: /dev/vdb, partitions: [{number: 1}, {number: 1}]}]", "already used"),
        ("disks: [{device: /dev/vdb, partitions: [{size_mib: 1}]}]", "needs a label or a number"),
        (f"raid: [{{{MIRROR}, options: [/dev/vda]}}]", "not supported"),
        (f"raid: [{{{MIRROR}, options: [--chunk]}}]", "lacks its value"),
        (f"raid: [{{{MIRROR}, options: [--metadata, '0.90']}}]", "--metadata"),
        (f"raid: [{{{MIRROR}, spares: 1}}]", "at least 2"),
        (f"raid: [{{{MIRROR}}}], luks: [{{name: a, device: /dev/vdc}}]", "already used"),
        (f"raid: [{{{MIRROR}}}], filesystems: [{{device: /dev/vdb, format: xfs}}]", "belongs to"),
        (f"raid: [{{{MIRROR}}}], disks: [{{device: /dev/md/a}}]", "is created later"),
    ],
)
def test_what_is_unsupported_rejects_the_config(body: str, reason: str) -> None:
    result = plan(f"{HEAD}storage: {{{body}}}\n".encode())
    assert (result.refused, result.changes) == (True, ())
    assert [p.line for p in result.problems if reason in p.message] == [3], result.problems


def test_boot_device_points_to_the_installer() -> None:
    (problem,) = plan(f"{HEAD}boot_device: {{luks: {{tpm2: true}}}}".encode()).problems
    assert "proa-install --mirror and --encrypt" in problem.message


def test_an_array_cannot_use_the_partitions_of_disk_setup() -> None:
    raid = "proa: {storage: {raid: [{name: a, level: 1, devices: [vdb1, vdc]}]}}"
    (problem,) = problems_of(f"{raid}\ndisk_setup: {{vdb: {{layout: true}}}}\n")
    assert "partition it there" in problem


@pytest.mark.parametrize(
    "body",
    [
        "luks: [{name: a, device: vdb, passphrase: secret}]",
        "luks: [{name: a, device: vdb, recovery: secret}]",
        "luks: [{name: a, device: vdb, key: [secret]}]",
        "luks: [{name: a, device: vdb, tpm: true}]",
        "luks: [{name: a, device: vdb, tpm2: perhaps}]",
        "raid: [{name: a, level: 5, devices: [vdb, vdc, vdd, vde], spare: 1}]",
        "disks: [{device: vdb, partitions: [{label: a, size: 10G}]}]",
        "lvm: []",
    ],
)
def test_a_mistake_in_a_cloud_config_changes_no_disk(body: str) -> None:
    result = plan(f"#cloud-config\nproa: {{storage: {{{body}}}}}\n".encode())
    assert (result.refused, result.changes) == (True, ())
    assert "secret" not in str(result.problems)
