"""Disks are partitioned and formatted by the real programs.

The disks are files, listed in a fake sysfs. The kernel does not support partitions in files, so the
fake "udevadm settle" creates a file for each partition.
"""

from __future__ import annotations

import json
import os
import shutil
import stat
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from proa.machine.cloudconfig.apply import Outcome
from proa.machine.cloudconfig.apply.blocks import find, probe
from proa.machine.cloudconfig.apply.mounting import MIB
from proa.machine.cloudconfig.apply.run import apply
from proa.machine.cloudconfig.machine import Machine, ask_program, run_program
from proa.machine.system import CommandFailed
from proa.wire.record import replace
from support.cloudconfig import plan, statuses
from support.cloudconfig_disks import FakeMachine, notes

PROGRAMS = ("sfdisk", "blkid", "wipefs", "mkfs.ext4", "e2label", "e2fsck", "mkswap", "swaplabel")

pytestmark = pytest.mark.skipif(
    any(shutil.which(name) is None for name in PROGRAMS), reason="needs " + ", ".join(PROGRAMS)
)


class RealDisks(FakeMachine):
    """Runs programs that write to disks. Calls to systemd and udev are only recorded."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.cut_at = ""
        self.react = self.run_for_real

    def run_for_real(self, command: Sequence[str], stdin: bytes) -> None:
        if command[0] == self.cut_at:
            raise CommandFailed(f"{command[0]}: power cut")
        if command[0] == "udevadm":
            for name in ("vdb", "vdc"):
                self.settle(name)
        elif command[0] != "systemctl":
            run_program(command, stdin)

    def settle(self, disk: str) -> None:
        path = self.root / "dev" / disk
        if not path.exists():
            return
        for number, part in enumerate(table(path), 1):
            if not (self.root / "sys/class/block" / f"{disk}{number}").exists():
                self.partition(disk, number)
                os.truncate(self.root / "dev" / f"{disk}{number}", part["size"] * 512)

    def machine(self) -> Machine:
        return replace(super().machine(), ask=ask_program)

    def apply(self, body: str) -> Outcome:
        planned = plan(f"#cloud-config\n{body}".encode())
        assert not planned.refused, planned.problems
        outcome = apply(planned.changes, self.machine(), self.remembered)
        self.remembered = outcome.remembered
        return outcome

    def on(self, device: str) -> dict[str, str]:
        machine = self.machine()
        return probe(machine, find(machine, device))


def table(path: Path) -> list[dict[str, int]]:
    """Return the partitions, with start and size in sectors of 512 bytes."""
    result = subprocess.run(["sfdisk", "--json", "--", str(path)], capture_output=True, text=True)
    partitions = (
        json.loads(result.stdout)["partitiontable"].get("partitions", [])
        if not result.returncode
        else []
    )
    assert isinstance(partitions, list)
    return partitions


@pytest.fixture
def disks(tmp_path: Path) -> RealDisks:
    return RealDisks(tmp_path)


@pytest.mark.parametrize("kind", ["mbr", "gpt"])
def test_a_disk_is_partitioned_and_formatted_only_once(disks: RealDisks, kind: str) -> None:
    disks.disk("vdb", size=96 * MIB)
    body = f"""
device_aliases: {{data: /dev/vdb}}
disk_setup: {{data: {{table_type: {kind}, layout: [25, [25, 82], 50]}}}}
fs_setup:
- {{device: data.1, filesystem: ext4, label: one}}
- {{device: data, partition: 2, filesystem: swap, label: two}}
- {{device: data, partition: auto, filesystem: ext4, label: three}}
mounts: [[data.1, /one], [data.2, none, swap]]
"""
    outcome = disks.apply(body)
    assert set(statuses(outcome).values()) == {"done"}, outcome.results
    sizes = [part["size"] * 512 // MIB for part in table(disks.root / "dev/vdb")]
    assert sizes[:2] == [24, 24]
    assert 46 <= sizes[2] <= 47
    file_systems = [disks.on(f"/dev/vdb{number}") for number in (1, 2, 3)]
    assert [(properties["TYPE"], properties["LABEL"]) for properties in file_systems] == [
        ("ext4", "one"),
        ("swap", "two"),
        ("ext4", "three"),
    ]
    run_program(("e2fsck", "-f", "-n", str(disks.root / "dev/vdb1")))
    fstab = (disks.root / "etc/fstab").read_text()
    assert f"UUID={file_systems[0]['UUID']} /one auto" in fstab
    assert f"UUID={file_systems[1]['UUID']} none swap" in fstab
    # Even without the records of earlier boots, nothing is changed again.
    before = [(disks.root / "dev" / name).read_bytes() for name in ("vdb", "vdb1", "vdb2", "vdb3")]
    disks.remembered = {}
    results = statuses(disks.apply(body)).items()
    changes = {what: status for what, status in results if not what.startswith(("mou", "swa"))}
    assert set(changes.values()) == {"unchanged"}, changes
    assert before == [
        (disks.root / "dev" / name).read_bytes() for name in ("vdb", "vdb1", "vdb2", "vdb3")
    ]


def test_an_existing_file_system_is_replaced_only_with_overwrite(
    disks: RealDisks,
) -> None:
    path = disks.disk("vdb", size=32 * MIB)
    run_program(("mkfs.ext4", "-q", "-F", "-L", "theirs", str(path)))
    before = path.read_bytes()
    layout = "disk_setup: {vdb: {layout: true%s}}\n"
    fs = "fs_setup: [{device: vdb, filesystem: ext4, label: mine, partition: none%s}]\n"
    outcome = disks.apply(layout % "" + fs % "")
    assert set(statuses(outcome).values()) == {"kept"}
    assert 'ext4 "theirs"' in notes(outcome)["partition table on /dev/vdb"]
    assert path.read_bytes() == before
    assert set(statuses(disks.apply(fs % ", overwrite: true")).values()) == {"done"}
    assert disks.on("/dev/vdb")["LABEL"] == "mine"
    assert set(statuses(disks.apply(layout % ", overwrite: true")).values()) == {"done"}
    assert len(table(path)) == 1


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_disk_that_the_kernel_has_claimed_is_in_use(disks: RealDisks, tmp_path: Path) -> None:
    """Neither btrfs nor a mount in another namespace shows the device in mountinfo."""
    node = disks.disk("vdb", size=32 * MIB)
    image = node.rename(tmp_path / "image")
    subprocess.run(["mkswap", "--quiet", image], check=True)
    loop = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    with os.fdopen(os.open(loop, os.O_RDONLY | os.O_EXCL), "rb"):
        subprocess.run(["losetup", "--detach", loop], check=True)  # takes effect when it is closed
        os.mknod(node, stat.S_IFBLK | 0o600, Path(loop).stat().st_rdev)
        outcome = disks.apply("fs_setup: [{device: vdb, filesystem: ext4, overwrite: true}]\n")
        assert [*notes(outcome).values()] == ["vdb is in use"]
        assert disks.on("/dev/vdb")["TYPE"] == "swap"


def test_an_existing_partition_table_is_replaced_only_with_overwrite(disks: RealDisks) -> None:
    path = disks.disk("vdb", size=32 * MIB)
    run_program(("sfdisk", "--quiet", "--", str(path)), b"label: gpt\nsize=4MiB\nsize=4MiB\n")
    disks.settle("vdb")
    before = path.read_bytes()
    body = "disk_setup: {vdb: {table_type: mbr, layout: [50, 50]%s}}\n"
    assert set(statuses(disks.apply(body % "")).values()) == {"kept"}
    assert path.read_bytes() == before
    assert set(statuses(disks.apply(body % ", overwrite: true")).values()) == {"done"}
    assert disks.on("/dev/vdb")["PTTYPE"] == "dos"


@pytest.mark.parametrize(
    ("kind", "cut"), [("ext4", "e2label"), ("ext2", "e2label"), ("swap", "swaplabel")]
)
def test_a_file_system_is_created_again_after_a_power_cut(
    disks: RealDisks, kind: str, cut: str
) -> None:
    disks.disk("vdb", size=32 * MIB)
    body = f"fs_setup: [{{device: vdb, filesystem: {kind}, label: data}}]\n"
    disks.cut_at = cut
    assert set(statuses(disks.apply(body)).values()) == {"failed"}
    assert disks.on("/dev/vdb")["LABEL"] == "proa-unfinished"
    disks.cut_at = ""
    assert set(statuses(disks.apply(body)).values()) == {"done"}
    assert disks.on("/dev/vdb")["LABEL"] == "data"


@pytest.mark.skipif(shutil.which("mkfs.vfat") is None, reason="needs dosfstools")
def test_fat_file_systems_are_supported(disks: RealDisks) -> None:
    disks.disk("vdb", size=32 * MIB)
    for label in ("DATA", ""):
        disks.remembered = {}
        body = f"[{{device: vdb, filesystem: vfat, label: '{label}', overwrite: true}}]"
        assert set(statuses(disks.apply(f"fs_setup: {body}\n")).values()) == {"done"}
        assert disks.on("/dev/vdb").get("LABEL", "") == label


def test_a_swap_file_has_the_format_of_mkswap(disks: RealDisks) -> None:
    disks.apply("swap: {filename: /var/swap, size: 8M}\n")
    path = disks.root / "var/swap"
    code, output = ask_program(("blkid", "-p", "-o", "export", "--", str(path)))
    assert code == 0
    assert "TYPE=swap" in output
    run_program(("swaplabel", "--", str(path)))
    assert b"UUID" in subprocess.run(["swaplabel", str(path)], capture_output=True).stdout


def test_a_changed_document_adds_a_partition_and_keeps_the_others(tmp_path: Path) -> None:
    disks = RealDisks(tmp_path)
    path = disks.disk("vdb", size=100 * MIB)
    body = "proa: {storage: {disks: [{device: vdb, overwrite: true, partitions: [%s]}]}}\n"
    first = "{label: 'a, b', number: 2, size_mib: 10}"
    assert notes(disks.apply(body % first)) == {"data disks": "partitioned vdb"}
    (before,) = table(path)
    assert (before["name"], before["start"], before["size"]) == ("a, b", 2048, 20480)
    assert notes(disks.apply(body % f"{first}, {{label: c}}")) == {"data disks": "partitioned vdb"}
    assert [part["start"] for part in table(path)] == [22528, 2048]
    assert table(path)[1] == before
    assert "differs" in notes(disks.apply(body % "{label: d, number: 2}"))["data disks"]
