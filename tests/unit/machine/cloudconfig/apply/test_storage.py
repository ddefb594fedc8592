"""Data disks are checked together, and no document erases what an earlier one has set up.

tests/machine/test_data_disks.py runs mdadm and cryptsetup.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from proa.machine.cloudconfig.apply import blocks
from proa.machine.cloudconfig.apply.devices import MIB
from proa.machine.cloudconfig.apply.partitions import TableEntry, lay_out
from proa.machine.cloudconfig.apply.updated import hold_back
from proa.machine.cloudconfig.changes import Partition
from proa.machine.cloudconfig.history import History
from proa.machine.system import CommandFailed
from proa.machine.system.files import FileProblem
from support.cloudconfig import mode_of, plan
from support.cloudconfig_disks import FakeMachine

EXT4 = {"TYPE": "ext4", "UUID": "theirs"}
RAID = "proa: {storage: {raid: [{name: a, level: 1, devices: [vdb, vdc]}]}}\n"
LUKS = "proa: {storage: {luks: [{name: a, device: vdb, key: secret%s}]}}\n"
XFS = "fs_setup: [{device: %s, filesystem: xfs, label: %s, overwrite: true}]\n"


class Disks(FakeMachine):
    """Has three empty disks, and imitates what programs leave on them."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        for name in ("vdb", "vdc", "vdd"):
            self.disk(name, size=400 * MIB)
        self.udev_seconds = 0
        self.react = self.imitate

    def imitate(self, command: Sequence[str], _stdin: bytes) -> None:
        name = Path(command[-1]).name
        if "mkfs.xfs" in command:
            self.contents[name] = {"TYPE": "xfs", "LABEL": command[-3], "UUID": f"of-{name}"}
        if "mkfs.ext4" in command:
            self.contents[name] = {"TYPE": "ext4", "UUID": f"of-{name}"}
        if "luksFormat" in command:
            self.contents[name] = {"TYPE": "crypto_LUKS", "UUID": f"of-{name}"}
        if tuple(command[:2]) == ("udevadm", "wait"):
            timeout = int(command[2].removeprefix("--timeout="))
            if timeout < self.udev_seconds:
                raise CommandFailed("udevadm: timed out")

    def result(self, body: str) -> tuple[str, str]:
        (result,) = self.boot(body).results
        return result.status, result.note

    @property
    def writes(self) -> list[str]:
        words = ("wipefs", "mkfs", "sfdisk", "--create", "luksFormat")
        return [command for command in self.commands if any(word in command for word in words)]


@pytest.fixture
def fake(tmp_path: Path) -> Disks:
    return Disks(tmp_path)


@pytest.mark.parametrize(
    ("device", "problem"),
    [
        ("vdd", "vdd has ext4; overwrite"),
        ("vdx", "there is no disk /dev/vdx"),
        ("vda1", "the disk that Proa runs from"),
        ("/dev/disk/link", "uses vdb twice"),
    ],
)
def test_a_problem_with_the_third_disk_leaves_the_first_alone(fake, device, problem) -> None:
    fake.contents["vdd"] = EXT4
    (fake.root / "dev/disk/link").symlink_to("../vdb")
    status, note = fake.result(f"{RAID}fs_setup: [{{device: {device}, filesystem: xfs}}]\n")
    assert (status, fake.writes) == ("failed", [])
    assert note.startswith("no disk was changed")
    assert problem in note


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (RAID.replace("vdc", "vdx"), "there is no disk /dev/vdx"),
        ("fs_setup: [{device: vdb, partition: 1, filesystem: xfs}]\n", "vdb has no partition 1"),
    ],
)
def test_nothing_stands_in_for_a_missing_device(fake, body, problem) -> None:
    assert problem in fake.result(body)[1]
    assert fake.writes == []


@pytest.mark.parametrize(
    ("more", "device", "problem"),
    [
        ("", "vdd", "no partition of vdd is free"),
        ("disk_setup: {vdd: {table_type: gpt, layout: true}}\n", "vdd1", "vdd1 has ext4"),
    ],
)
def test_existing_partitions_are_checked_first_too(fake, more, device, problem) -> None:
    fake.partition("vdd", 1)
    fake.contents = {"vdd": {"PTTYPE": "gpt"}, "vdd1": EXT4}
    fake.answers["sfdisk"] = (0, '{"partitiontable": {"partitions": [{"type": "L"}]}}')
    body = f"{LUKS % ''}{more}fs_setup: [{{device: {device}, filesystem: xfs}}]\n"
    status, note = fake.result(body)
    assert (status, fake.writes) == ("failed", [])
    assert problem in note


def test_no_document_erases_a_file_system_on_a_partition_that_proa_chose(fake) -> None:
    fake.partition("vdb", 1)
    os.truncate(fake.root / "dev/vdb1", 400 * MIB)
    fake.contents["vdb"] = {"PTTYPE": "gpt"}
    assert fake.result(XFS % ("vdb", "a")) == ("done", "created xfs on vdb1")
    assert (fake.result(XFS % ("vdb1", "b"))[0], fake.writes) == ("kept", [])
    fake.remembered = {}
    body = "fs_setup: [{device: vdb, partition: auto, filesystem: xfs, replace_fs: xfs}]\n"
    assert (fake.result(body)[0], fake.writes) == ("kept", [])


def test_replace_fs_counts_on_a_table_that_the_document_reuses(fake) -> None:
    fake.partition("vdb", 1)
    fake.contents = {"vdb": {"PTTYPE": "dos", "PTUUID": "1"}, "vdb1": {"TYPE": "ntfs"}}
    fake.answers["sfdisk"] = (0, '{"partitiontable": {"partitions": [{"type": "7"}]}}')
    body = "disk_setup: {vdb: {layout: true}}\n"
    body += "fs_setup: [{device: vdb, filesystem: xfs, replace_fs: ntfs}]\n"
    assert fake.result(body) == ("done", "created xfs on vdb1")


def test_a_volume_for_the_tpm_needs_one(fake) -> None:
    assert "has no TPM" in fake.result(LUKS % ", tpm2: true")[1]
    assert fake.writes == []


def test_a_new_volume_waits_for_a_busy_udev(fake) -> None:
    fake.udev_seconds = 30
    status, note = fake.result(LUKS % "")
    assert status == "done", note


@pytest.mark.parametrize(("body", "device"), [(RAID, "/dev/md/a"), (LUKS % "", "/dev/mapper/a")])
def test_a_new_device_that_does_not_appear_is_reported(fake, body, device) -> None:
    fake.udev_seconds = 3600
    status, note = fake.result(body)
    assert status == "failed"
    assert f"{device} has not appeared within 45 s" in note


def test_xfs_needs_300_mib(fake) -> None:
    os.truncate(fake.root / "dev/vdb", 299 * MIB)
    assert "too small" in fake.result(XFS % ("vdb", "a"))[1]


def test_overwrite_counts_once_whatever_the_document_calls_the_disk(fake) -> None:
    fake.contents["vdb"] = EXT4
    (fake.root / "dev/disk/link").symlink_to("../vdb")
    assert fake.result(XFS % ("vdb", "a"))[0] == "done"
    assert fake.writes[-1] == "mkfs.xfs -q -f -L a -- /dev/vdb"
    for device, label, status in (("vdb", "a", "unchanged"), ("vdb", "b", "kept")):
        assert (fake.result(XFS % (device, label))[0], fake.writes) == (status, [])
    fake.remembered = {}  # as for a new instance
    assert (fake.result(XFS % ("/dev/disk/link", "c"))[0], fake.writes) == ("kept", [])
    assert (fake.result(LUKS % ", overwrite: true")[0], fake.writes) == ("failed", [])


@pytest.mark.parametrize("kind", ["xfs", "ext4"])
def test_fstab_follows_a_file_system_that_a_later_document_overwrites(fake, kind) -> None:
    body = f"fs_setup: [{{device: vdb, filesystem: {kind}, label: a, overwrite: %s}}]\n"
    body += "mounts: [[vdb, /a], [vdc, /b]]\n"
    fake.contents = {"vdb": EXT4, "vdc": {"TYPE": "ext4", "UUID": "second"}}
    fake.boot(body % "false")
    fake.contents["vdc"] = {"TYPE": "ext4", "UUID": "third"}  # another disk has got this name
    fake.boot(body % "true")
    lines = [line.split()[:2] for line in fake.text("etc/fstab").splitlines()[1:-1]]
    assert lines == [["UUID=of-vdb", "/a"], ["UUID=second", "/b"]]


def test_xfs_is_created_again_after_a_power_cut(fake) -> None:
    fake.contents["vdb"] = {"TYPE": "xfs"}
    with (fake.root / "dev/vdb").open("r+b") as disk:
        disk.write(b"XFSB".ljust(126, b"\0") + b"\1")
    assert "created xfs" in fake.result("fs_setup: [{device: vdb, filesystem: xfs}]\n")[1]


def test_a_key_is_only_in_a_file_for_root(fake) -> None:
    assert fake.result(LUKS % ", discard: true") == ("done", "created the volume a")
    assert fake.text("etc/crypttab") == "a UUID=of-vdb /etc/luks/a luks,nofail,headless,discard\n"
    files = [path for top in ("etc", "run", "var") for path in (fake.root / top).rglob("*")]
    with_secret = [path for path in files if path.is_file() and b"secret" in path.read_bytes()]
    assert [(path.name, mode_of(path)) for path in with_secret] == [("a", 0o600)]
    assert "secret" not in str((fake.commands, fake.remembered))


def test_the_key_is_no_longer_stored_once_the_tpm_unlocks_the_volume(fake) -> None:
    (fake.root / "dev/tpmrm0").touch()
    fake.boot(LUKS % "")
    assert fake.result(LUKS % ", tpm2: true") == ("done", "reused the volume a")
    assert fake.text("etc/crypttab").split()[2] == "none"
    assert list((fake.root / "etc/luks").iterdir()) == []


def test_the_key_of_an_earlier_volume_is_not_lost(fake) -> None:
    (fake.root / "etc/luks").mkdir()
    (fake.root / "etc/luks/a").write_text("earlier")
    fake.boot(LUKS % "")
    assert {path.read_text() for path in (fake.root / "etc/luks").iterdir()} == {
        "earlier",
        "secret",
    }


def test_a_disk_that_has_left_the_system_mirror_is_not_changed(fake) -> None:
    fake.device("md127", "sys/devices/virtual/md127", "9:127")
    (fake.root / "sys/devices/virtual/md127/slaves/vda1").mkdir(parents=True)
    fake.mount("/", "9:127")
    for number, label in enumerate(("usr-a", "ROOT"), 1):
        fake.partition("vdb", number)
        (fake.root / f"sys/devices/vdb/vdb{number}/uevent").write_text(f"PARTNAME={label}\n")
    machine = fake.machine()
    for name in ("/dev/vdb", "/dev/vdb2"):
        with pytest.raises(FileProblem, match="system's mirror"):
            blocks.reject_if_used(machine, blocks.find(machine, name))
    blocks.reject_if_used(machine, blocks.find(machine, "/dev/vdc"))


@pytest.mark.parametrize(("option", "held"), [("", ()), (", overwrite: true", ("storage",))])
def test_an_update_holds_back_what_an_earlier_release_rejected(option, held, tmp_path) -> None:
    machine = FakeMachine(tmp_path).machine()
    changes = plan(f"#cloud-config\n{LUKS % option}".encode()).changes
    assert hold_back(machine, changes, History("", {}), updated=True)[1].held == held
    assert hold_back(machine, changes, History("", {"luks:a": "1"}), updated=True)[1].held == ()


def test_a_new_partition_gets_the_largest_free_space() -> None:
    old = [TableEntry(2, 10 * MIB, 5 * MIB + 512, "old")]
    wanted = [Partition("old"), Partition("a", size_mib=4), Partition("b", 1), Partition("c")]
    table = lay_out(wanted, old, 100 * MIB)
    assert [(e.number, e.label, e.start // MIB, e.size // MIB) for e in table] == [
        (1, "b", 20, 79),
        (2, "old", 10, 5),
        (3, "a", 16, 4),
        (4, "c", 1, 9),
    ]


@pytest.mark.parametrize(
    ("part", "problem"),
    [
        (Partition("other", 1), "differs"),
        (Partition("a", start_mib=5), "does not fit"),
        (Partition("a", size_mib=90), "does not fit: 89 MiB"),
    ],
)
def test_a_partition_never_replaces_or_overlaps_another(part: Partition, problem: str) -> None:
    with pytest.raises(FileProblem, match=problem):
        lay_out([part], [TableEntry(1, MIB, 9 * MIB, "old")], 100 * MIB)
