"""Disks are partitioned, formatted and mounted, and existing data is not destroyed."""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proa.machine.cloudconfig.apply.mounting import (
    GIB,
    MIB,
    escaped_path,
    suggested_swap,
)
from proa.machine.cloudconfig.apply.placing import with_section
from proa.machine.cloudconfig.apply.run import apply
from proa.machine.cloudconfig.changes import Disk, FileSystem
from proa.machine.system import CommandFailed
from support import effort
from support.cloudconfig import statuses
from support.cloudconfig_disks import FakeMachine, notes


@pytest.fixture
def fake(tmp_path: Path) -> FakeMachine:
    return FakeMachine(tmp_path)


EXT4 = {"TYPE": "ext4", "LABEL": "data", "UUID": "0000-aaaa"}
GPT = {"PTTYPE": "gpt", "PTUUID": "1"}


def write_commands(fake: FakeMachine) -> list[str]:
    """Return the commands that write to a disk."""
    writing = ("sfdisk", "wipefs", "mkfs", "mkswap")
    return [command for command in fake.commands if command.startswith(writing)]


# disk_setup.


def test_an_empty_disk_gets_a_partition_table(
    fake: FakeMachine,
) -> None:
    fake.disk("vdb", size=100 * MIB)
    body = "disk_setup: {/dev/vdb: {table_type: gpt, layout: [25, [25, 82], 50]}}\n"
    assert statuses(fake.boot(body)) == {"partition table on /dev/vdb": "done"}
    assert write_commands(fake) == [
        "sfdisk --quiet --wipe=always --wipe-partitions=never -- /dev/vdb"
    ]
    assert fake.stdin["sfdisk"] == (b"label: gpt\nsize=25MiB, type=L\nsize=25MiB, type=S\ntype=L\n")
    fake.contents["vdb"] = GPT
    assert statuses(fake.boot(body)) == {"partition table on /dev/vdb": "unchanged"}
    assert write_commands(fake) == []


@pytest.mark.parametrize("held", [EXT4, GPT, {"TYPE": "LVM2_member"}, {"TYPE": "crypto_LUKS"}])
def test_a_disk_with_data_is_kept_with_a_note(fake: FakeMachine, held: dict[str, str]) -> None:
    fake.disk("vdb", size=100 * MIB)
    fake.contents["vdb"] = held
    outcome = fake.boot("disk_setup: {/dev/vdb: {layout: true}}\n")
    assert statuses(outcome) == {"partition table on /dev/vdb": "kept"}
    assert "overwrite: true would replace it" in notes(outcome)["partition table on /dev/vdb"]
    assert write_commands(fake) == []


def test_existing_partitions_protect_a_disk(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1, size=100 * MIB)
    assert list(statuses(fake.boot("disk_setup: {vdb: {layout: true}}\n")).values()) == ["kept"]
    assert write_commands(fake) == []


def test_overwrite_is_done_once(fake: FakeMachine) -> None:
    fake.disk("vdb", size=100 * MIB)
    fake.contents["vdb"] = EXT4
    body = "disk_setup: {/dev/vdb: {layout: true, overwrite: true}}\n"
    fake.boot(body)
    assert write_commands(fake) == [
        "sfdisk --quiet --wipe=always --wipe-partitions=always -- /dev/vdb"
    ]
    assert fake.stdin["sfdisk"] == b"label: dos\ntype=83\n"
    assert "disk:/dev/vdb" in fake.saved[0]
    fake.boot(body)
    assert write_commands(fake) == []


def test_a_correct_partition_table_stays_even_with_overwrite(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=2, size=100 * MIB)
    fake.contents["vdb"] = GPT
    swap, linux = "0657FD6D-A4AB-43C4-84E5-0933C84B4F4F", "0FC63DAF-8483-4772-8E79-3D69D8477DE4"
    table = '{{"partitiontable": {{"label": "gpt", "partitions": [{}]}}}}'
    types = [f'{{"node": "x", "type": "{kind}"}}' for kind in (linux, swap)]
    fake.answers["sfdisk"] = (0, table.format(", ".join(types)))
    body = "disk_setup: {vdb: {table_type: gpt, layout: [50, [50, 82]], overwrite: true}}\n"
    assert list(statuses(fake.boot(body)).values()) == ["unchanged"]
    assert write_commands(fake) == []
    fake.remembered = {}
    other = "disk_setup: {vdb: {table_type: gpt, layout: [[50, 82], 50], overwrite: true}}\n"
    fake.boot(other)
    assert write_commands(fake) != []


@pytest.mark.parametrize("answer", ["", "[]", "{", '{"partitiontable": []}', "[" * 100_000])
def test_invalid_output_of_sfdisk_is_no_match(fake: FakeMachine, answer: str) -> None:
    fake.disk("vdb", size=100 * MIB)
    fake.contents["vdb"] = GPT
    fake.answers["sfdisk"] = (0, answer)
    outcome = fake.boot("disk_setup: {vdb: {table_type: gpt, layout: true}}\n")
    assert list(statuses(outcome).values()) == ["kept"]


def test_a_table_is_removed_only_with_overwrite(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    fake.contents["vdb"] = GPT
    fake.boot("disk_setup: {vdb: {layout: remove, overwrite: true}}\n")
    assert write_commands(fake) == ["wipefs --all -- /dev/vdb1 /dev/vdb"]


def test_a_partition_is_not_a_disk(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    outcome = fake.boot("disk_setup: {vdb1: {layout: true, overwrite: true}}\n")
    assert "is a partition, not a disk" in "".join(notes(outcome).values())


def test_a_missing_disk_fails_only_its_change(fake: FakeMachine) -> None:
    outcome = fake.boot("disk_setup: {/dev/vdx: {layout: true}}\nhostname: web\n")
    assert notes(outcome)["partition table on /dev/vdx"] == "there is no disk /dev/vdx"
    assert statuses(outcome)["hostname web"] == "done"
    assert fake.commands == ["udevadm settle --timeout=10 --exit-if-exists=/dev/vdx"]


def test_a_partition_below_one_mebibyte_fails(fake: FakeMachine) -> None:
    fake.disk("vdb", size=4 * MIB)
    outcome = fake.boot("disk_setup: {vdb: {layout: [1, 99]}}\n")
    assert "less than 1 MiB" in "".join(notes(outcome).values())


# The disk that Proa runs from.


@pytest.mark.parametrize("name", ["vda", "vda1", "vda2", "/dev/disk/by-id/root"])
def test_the_disk_that_proa_runs_from_is_never_written_to(fake: FakeMachine, name: str) -> None:
    (fake.root / "dev/disk/by-id").mkdir()
    (fake.root / "dev/disk/by-id/root").symlink_to("../../vda")
    outcome = fake.boot(
        f"disk_setup: {{{name}: {{layout: true, overwrite: true}}}}\n"
        f"fs_setup: [{{device: {name}, partition: none, filesystem: ext4, overwrite: true}}]\n"
    )
    assert set(statuses(outcome).values()) == {"failed"}
    assert write_commands(fake) == []


def test_the_disk_below_dm_verity_is_protected(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    (fake.root / "sys/devices/virtual/dm-0/slaves/vdb1").touch()
    outcome = fake.boot("disk_setup: {vdb: {layout: true, overwrite: true}}\n")
    assert notes(outcome)["partition table on /dev/vdb"] == (
        "vdb is on the disk that Proa runs from"
    )


def test_a_volume_on_the_disk_that_proa_runs_from_is_on_that_disk(fake: FakeMachine) -> None:
    fake.device("dm-1", "sys/devices/virtual/dm-1", "253:1")
    slaves = fake.root / "sys/devices/virtual/dm-1/slaves"
    slaves.mkdir()
    (slaves / "vda1").touch()
    fake.boot("fs_setup: [{device: /dev/dm-1, filesystem: ext4, overwrite: true}]\n")
    assert write_commands(fake) == []


def test_a_disk_in_use_is_not_written_to(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=2)
    fake.mount("/data", "268:1")
    outcome = fake.boot("disk_setup: {vdb: {layout: true, overwrite: true}}\n")
    assert notes(outcome) == {"partition table on /dev/vdb": "vdb is in use"}
    fs = "fs_setup: [{device: vdb, partition: %d, filesystem: ext4, overwrite: true}]\n"
    assert notes(fake.boot(fs % 1))["file system ext4 on /dev/vdb"] == "vdb1 is in use"
    fake.boot(fs % 2)
    assert write_commands(fake) == ["mkfs.ext4 -q -F -L proa-unfinished -- /dev/vdb2"]


def test_swap_and_raid_count_as_use(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    (fake.root / "proc/swaps").write_text("Filename Type\n/dev/vdb1 partition 1 0 -2\n")
    body = "fs_setup: [{device: vdb1, filesystem: ext4, overwrite: true}]\n"
    assert "".join(notes(fake.boot(body)).values()) == "vdb1 is in use"
    fake.disk("vdc")
    (fake.root / "sys/devices/vdc/holders").mkdir()
    (fake.root / "sys/devices/vdc/holders/md0").touch()
    body = "fs_setup: [{device: vdc, filesystem: ext4, overwrite: true}]\n"
    assert "".join(notes(fake.boot(body)).values()) == "vdc is in use"


def test_no_disk_is_changed_if_the_system_disk_is_unknown(fake: FakeMachine) -> None:
    fake.disk("vdb")
    (fake.root / "proc/self/mountinfo").write_text("")
    outcome = fake.boot("fs_setup: [{device: vdb, filesystem: ext4}]\n")
    assert "cannot determine which disk" in "".join(notes(outcome).values())
    (fake.root / "proc/self/mountinfo").unlink()
    fake.boot("fs_setup: [{device: vdb, filesystem: ext4}]\n")
    assert write_commands(fake) == []


# fs_setup.


def test_a_file_system_has_a_temporary_label_until_it_is_complete(fake: FakeMachine) -> None:
    fake.disk("vdb")
    body = "fs_setup: [{device: vdb, filesystem: ext4, label: data, extra_opts: [-m, 0]}]\n"
    assert list(statuses(fake.boot(body)).values()) == ["done"]
    assert fake.commands[:2] == [
        "mkfs.ext4 -q -F -m 0 -L proa-unfinished -- /dev/vdb",
        "e2label /dev/vdb data",
    ]
    fake.boot(body)
    assert fake.commands == []


@pytest.mark.parametrize(
    ("kind", "label", "commands"),
    [
        (
            "vfat",
            "DATA",
            ["mkfs.vfat -I -n PROA-UNDONE -- /dev/vdb", "fatlabel /dev/vdb DATA"],
        ),
        ("vfat", "", ["mkfs.vfat -I -n PROA-UNDONE -- /dev/vdb", "fatlabel --reset /dev/vdb"]),
        (
            "swap",
            "s",
            [
                "mkswap --force --label proa-unfinished -- /dev/vdb",
                "swaplabel --label s -- /dev/vdb",
            ],
        ),
    ],
)
def test_other_file_systems_have_a_temporary_label_too(
    fake: FakeMachine, kind: str, label: str, commands: list[str]
) -> None:
    fake.disk("vdb")
    fake.boot(f"fs_setup: [{{device: vdb, filesystem: {kind}, label: '{label}'}}]\n")
    assert fake.commands[:2] == commands


@pytest.mark.parametrize("label", ["proa-unfinished", "PROA-UNDONE"])
def test_an_incomplete_file_system_is_created_again(fake: FakeMachine, label: str) -> None:
    fake.disk("vdb")
    fake.contents["vdb"] = {"TYPE": "ext4", "LABEL": label}
    outcome = fake.boot("fs_setup: [{device: vdb, filesystem: ext4, label: data}]\n")
    assert list(statuses(outcome).values()) == ["done"]


@pytest.mark.parametrize("partition", ["none", "any", "auto", "1"])
def test_existing_data_stays(fake: FakeMachine, partition: str) -> None:
    fake.disk("vdb", partitions=1)
    other = {"TYPE": "xfs", "LABEL": "theirs"}
    fake.contents |= {"vdb": GPT, "vdb1": other}
    body = f"fs_setup: [{{device: vdb, filesystem: ext4, label: a, partition: {partition}}}]\n"
    outcome = fake.boot(body)
    assert list(statuses(outcome).values()) == ["kept"]
    assert write_commands(fake) == []
    assert partition == "none" or 'xfs "theirs"' in "".join(notes(outcome).values())


def test_an_existing_file_system_is_recognised(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=2)
    fake.contents |= {"vdb": GPT, "vdb1": {"TYPE": "xfs"}, "vdb2": EXT4}
    for partition in ("auto", "any", "2"):
        fake.remembered = {}
        body = f"[{{device: vdb, filesystem: ext4, label: data, partition: {partition}}}]"
        assert list(statuses(fake.boot(f"fs_setup: {body}\n")).values()) == ["unchanged"]
    other = "fs_setup: [{device: vdb, filesystem: ext4, label: other, partition: auto}]\n"
    assert list(statuses(fake.boot(other)).values()) == ["kept"]
    assert write_commands(fake) == []


def test_auto_uses_the_first_free_partition(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=3)
    fake.contents |= {"vdb": GPT, "vdb1": {"TYPE": "xfs"}}
    fake.boot("fs_setup: [{device: vdb, filesystem: ext4, partition: auto, overwrite: true}]\n")
    assert write_commands(fake) == ["mkfs.ext4 -q -F -L proa-unfinished -- /dev/vdb2"]


def test_a_matching_partition_takes_precedence_over_a_free_one(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=2)
    fake.contents |= {"vdb": GPT, "vdb2": EXT4}
    body = "fs_setup: [{device: vdb, filesystem: ext4, label: data, partition: auto}]\n"
    assert list(statuses(fake.boot(body)).values()) == ["unchanged"]
    assert write_commands(fake) == []


def test_overwrite_and_replace_fs_allow_replacing_data(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    fake.contents |= {"vdb": GPT, "vdb1": {"TYPE": "ntfs", "LABEL": "Temporary Storage"}}
    body = "fs_setup: [{device: vdb, partition: 1, filesystem: ext4, replace_fs: %s}]\n"
    fake.boot(body % "xfs")
    assert write_commands(fake) == []
    fake.boot(body % "ntfs")
    assert write_commands(fake) == ["mkfs.ext4 -q -F -L proa-unfinished -- /dev/vdb1"]
    fake.remembered = {}
    fake.boot("fs_setup: [{device: vdb.1, filesystem: ext4, overwrite: true}]\n")
    assert write_commands(fake) == ["mkfs.ext4 -q -F -L proa-unfinished -- /dev/vdb1"]


def test_overwrite_needs_a_named_partition(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    fake.contents |= {"vdb": GPT, "vdb1": {"TYPE": "xfs"}}
    body = "fs_setup: [{device: vdb, filesystem: ext4, overwrite: true}]\n"
    assert list(statuses(fake.boot(body)).values()) == ["kept"]
    assert write_commands(fake) == []
    fake.disk("vdc")
    fake.contents["vdc"] = {"TYPE": "xfs"}
    fake.boot("fs_setup: [{device: vdc, filesystem: ext4, overwrite: true}]\n")
    assert write_commands(fake) == ["mkfs.ext4 -q -F -L proa-unfinished -- /dev/vdc"]


def test_names_of_partitions_follow_the_disk(fake: FakeMachine) -> None:
    fake.disk("nvme0n1", partitions=2)
    (fake.root / "dev/disk/by-id").mkdir()
    (fake.root / "dev/disk/by-id/nvme-x.1").symlink_to("../../nvme0n1")
    fake.boot("fs_setup: [{device: /dev/disk/by-id/nvme-x.1.2, filesystem: ext4}]\n")
    assert write_commands(fake) == ["mkfs.ext4 -q -F -L proa-unfinished -- /dev/nvme0n1p2"]


def test_a_missing_partition_is_reported(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    outcome = fake.boot("fs_setup: [{device: vdb, partition: 4, filesystem: ext4}]\n")
    assert "".join(notes(outcome).values()) == "vdb has no partition 4"


def test_a_path_outside_of_dev_is_no_disk(fake: FakeMachine) -> None:
    (fake.root / "dev/disk/by-id").mkdir()
    (fake.root / "dev/disk/by-id/trap").symlink_to(fake.root / "etc/passwd")
    outcome = fake.boot("fs_setup: [{device: /dev/disk/by-id/trap, filesystem: ext4}]\n")
    assert "there is no disk" in "".join(notes(outcome).values())
    assert write_commands(fake) == []


def test_a_new_label_is_awaited_before_mounting(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    fake.boot("fs_setup: [{device: /dev/vdb, partition: 1, filesystem: ext4, label: data}]\n")
    waited = fake.commands.index("udevadm wait --timeout=10 -- /dev/disk/by-label/data")
    assert waited > fake.commands.index("e2label /dev/vdb1 data")


@pytest.mark.parametrize("kind", ["ext4", "swap", "vfat"])
def test_udev_probes_a_new_file_system_twice(
    fake: FakeMachine, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """udev probes a device when a writer closes it, but not while it is already probing."""
    fake.disk("vdb", partitions=1)
    opened, really = list[int](), os.open

    def spy(path: Path | str, flags: int, *rest: Any, **more: Any) -> int:
        if path == fake.root / "dev/vdb1" and flags & os.O_WRONLY:
            opened.append(len(fake.commands))
        return really(path, flags, *rest, **more)

    monkeypatch.setattr(os, "open", spy)
    fake.boot(f"fs_setup: [{{device: /dev/vdb, partition: 1, filesystem: {kind}}}]\n")
    (when,) = opened
    assert fake.commands[when - 2].startswith(("e2label", "swaplabel", "fatlabel"))
    assert fake.commands[when - 1] == fake.commands[when] == "udevadm settle --timeout=10"


def test_a_failed_program_is_reported_and_retried_at_the_next_boot(fake: FakeMachine) -> None:
    def broken(command: Sequence[str], stdin: bytes) -> None:
        if command[0] == "mkfs.ext4":
            raise CommandFailed("mkfs.ext4: I/O error (1)")

    fake.disk("vdb")
    fake.react = broken
    body = "fs_setup: [{device: vdb, filesystem: ext4}]\n"
    assert list(notes(fake.boot(body)).values()) == ["mkfs.ext4: I/O error (1)"]
    fake.react = lambda command, stdin: None
    assert list(statuses(fake.boot(body)).values()) == ["done"]


_CONTENTS = st.sampled_from([{}, EXT4, GPT, {"TYPE": "xfs"}, {"TYPE": "swap"}, {"PTTYPE": "dos"}])
_DISKS = st.builds(
    Disk,
    st.sampled_from(["/dev/vda", "/dev/vdb", "/dev/vdb1"]),
    st.sampled_from(["mbr", "gpt"]),
    st.sampled_from([(), ((100_000, "L"),), ((50_000, "L"), (50_000, "S"))]),
    st.booleans(),
)
_FILE_SYSTEMS = st.builds(
    FileSystem,
    st.sampled_from(["/dev/vda", "/dev/vda1", "/dev/vdb", "/dev/vdb1", "/dev/vdb.2", "/dev/vdb.7"]),
    st.sampled_from(["ext4", "vfat", "swap"]),
    st.sampled_from(["", "data"]),
    st.sampled_from(["any", "auto", "none", "1", "2"]),
    st.booleans(),
    st.sampled_from(["", "xfs"]),
)


@settings(max_examples=effort.cases(50))
@given(
    contents=st.fixed_dictionaries({"vdb": _CONTENTS, "vdb1": _CONTENTS, "vdb2": _CONTENTS}),
    partitions=st.integers(0, 2),
    change=st.one_of(_DISKS, _FILE_SYSTEMS),
)
def test_no_data_is_replaced_without_permission(
    contents: dict[str, dict[str, str]], partitions: int, change: Disk | FileSystem
) -> None:
    with tempfile.TemporaryDirectory() as folder:
        fake = FakeMachine(Path(folder))
        fake.disk("vdb", partitions=partitions, size=64 * MIB)
        fake.contents |= contents
        apply((change,), fake.machine(), {})
        for command in write_commands(fake):
            name = Path(command.split()[-1]).name
            assert not name.startswith("vda")
            existing = fake.contents.get(name, {})
            replaced = isinstance(change, FileSystem) and existing.get("TYPE") == change.replace
            assert change.overwrite or not existing or replaced


# Swap.


def test_a_swap_file_has_no_holes_and_belongs_to_root(fake: FakeMachine) -> None:
    outcome = fake.boot("swap: {filename: /var/swap, size: 2M}\n")
    path = fake.root / "var/swap"
    what = path.stat()
    assert what.st_size == 2 * MIB
    assert what.st_blocks * 512 >= what.st_size
    assert stat.S_IMODE(what.st_mode) == 0o600
    page = os.sysconf("SC_PAGE_SIZE")
    assert path.read_bytes()[page - 10 : page] == b"SWAPSPACE2"
    assert statuses(outcome) == {
        "swap file /var/swap": "done",
        "mounts in /etc/fstab (1)": "done",
        "swap on /var/swap": "done",
    }
    assert "/var/swap none swap sw,nofail 0 0\n" in fake.text("etc/fstab")
    assert fake.commands == ["systemctl daemon-reload", "systemctl start -- var-swap.swap"]
    assert [p.name for p in path.parent.iterdir()] == ["swap"]


def test_an_existing_file_does_not_become_swap(fake: FakeMachine) -> None:
    (fake.root / "var").mkdir()
    (fake.root / "var/swap").write_text("mine")
    fake.boot("swap: {filename: /var/swap, size: 2M}\n")
    assert fake.text("var/swap") == "mine"


def test_a_swap_file_is_not_written_through_a_link(fake: FakeMachine) -> None:
    (fake.root / "srv").mkdir()
    (fake.root / "srv/trap").symlink_to(fake.root / "etc")
    outcome = fake.boot("swap: {filename: /srv/trap/swap, size: 2M}\n")
    assert statuses(outcome)["swap file /srv/trap/swap"] == "failed"
    assert not (fake.root / "etc/swap").exists()


def test_an_incomplete_swap_file_is_removed(fake: FakeMachine) -> None:
    (fake.root / ".swap.img.new").write_bytes(b"\0" * 100)
    fake.boot("swap: {size: 2M}\n")
    assert (fake.root / "swap.img").stat().st_size == 2 * MIB
    assert not (fake.root / ".swap.img.new").exists()


def test_a_swap_file_that_is_too_large_fails(fake: FakeMachine) -> None:
    outcome = fake.boot("swap: {size: 16T}\n")
    assert "are free" in notes(outcome)["swap file /swap.img"]
    assert not (fake.root / "swap.img").exists()


def test_swap_that_is_on_is_left(fake: FakeMachine) -> None:
    body = "swap: {filename: /var/swap, size: 2M}\n"
    fake.boot(body)
    path = fake.root / "var/swap"
    (fake.root / "proc/swaps").write_text("Filename\n/var/swap file 2044 0 -2\n")
    assert set(statuses(fake.boot(body)).values()) == {"unchanged"}
    assert fake.commands == []
    assert path.exists()


def test_auto_swap_has_the_size_of_cloud_init() -> None:
    assert suggested_swap(GIB, 100 * GIB, None) == GIB
    assert suggested_swap(8 * GIB, 100 * GIB, None) == 4 * GIB
    assert suggested_swap(64 * GIB, 100 * GIB, None) == 8 * GIB
    assert suggested_swap(GIB, 2 * GIB, None) == GIB // 2
    assert suggested_swap(GIB, 100 * GIB, 256 * MIB) == 256 * MIB
    assert suggested_swap(GIB, GIB, 10 * GIB) == GIB * 9 // 10


def test_auto_swap_depends_on_the_memory(fake: FakeMachine) -> None:
    (fake.root / "proc/meminfo").write_text("MemTotal:       3072 kB\nMemFree: 1 kB\n")
    fake.boot("swap: {size: auto}\n")
    assert (fake.root / "swap.img").stat().st_size == 3 * MIB


# Mounts.


def test_mounts_become_lines_of_fstab_and_are_mounted_now(fake: FakeMachine) -> None:
    (fake.root / "etc/fstab").write_text("# mine\nLABEL=x /x ext4 defaults 0 0\n")
    fake.disk("vdb", partitions=1)
    fake.disk("vdc")
    fake.contents |= {"vdb": GPT, "vdb1": EXT4}
    (fake.root / "dev/disk/by-label").mkdir()
    (fake.root / "dev/disk/by-label/logs").symlink_to("../../vdc")
    body = "mounts: [[vdb1, /data/my files], [LABEL=logs, /srv/logs, ext4, noatime]]\n"
    assert set(statuses(fake.boot(body)).values()) == {"done"}
    assert fake.text("etc/fstab") == (
        "# mine\nLABEL=x /x ext4 defaults 0 0\n"
        "# proa cloud-config: begin (written at boot; put your own lines outside)\n"
        "UUID=0000-aaaa /data/my\\040files auto defaults,nofail 0 2\n"
        "LABEL=logs /srv/logs ext4 noatime,nofail 0 2\n"
        "# proa cloud-config: end\n"
    )
    assert fake.commands == [
        "systemctl daemon-reload",
        r"systemctl start -- data-my\x20files.mount",
        "systemctl start -- srv-logs.mount",
    ]
    assert (fake.root / "data/my files").is_dir()


def test_the_next_boot_mounts_only_what_is_not_mounted(
    fake: FakeMachine,
) -> None:
    fake.disk("vdb")
    body = "mounts: [[vdb, /data]]\n"
    fake.boot(body)
    fake.boot(body)
    assert fake.commands == ["systemctl start -- data.mount"]
    fake.mount("/data", "268:0")
    assert set(statuses(fake.boot(body)).values()) == {"unchanged"}
    assert fake.commands == []


def test_a_missing_disk_does_not_delay_the_boot(fake: FakeMachine) -> None:
    outcome = fake.boot("mounts: [[/dev/disk/by-id/usb-x, /data]]\n")
    assert statuses(outcome) == {
        "mounts in /etc/fstab (1)": "done",
        "mount /dev/disk/by-id/usb-x at /data": "failed",
    }
    assert "/dev/disk/by-id/usb-x /data auto defaults,nofail 0 2\n" in fake.text("etc/fstab")
    assert fake.commands[-1] == "systemctl --no-block start -- data.mount"


def test_a_late_label_is_awaited(fake: FakeMachine) -> None:
    def react(command: Sequence[str], stdin: bytes) -> None:
        if command[0] == "udevadm":
            (fake.root / "dev/disk/by-label").mkdir()
            (fake.root / "dev/disk/by-label/data").touch()

    fake.react = react
    outcome = fake.boot("mounts: [[LABEL=data, /data]]\n")
    assert statuses(outcome)["mount LABEL=data at /data"] == "done"


@pytest.mark.parametrize(
    ("label", "link"),
    [
        ("(data)", "\\x28data\\x29"),
        ("a/b", "a\\x2fb"),
        ("grüße", "grüße"),
        ("v1.0:x@z#+-_", "v1.0:x@z#+-_"),
    ],
)
def test_a_label_is_found_under_the_name_that_udev_gives_it(
    fake: FakeMachine, label: str, link: str
) -> None:
    (fake.root / "dev/disk/by-label").mkdir()
    (fake.root / "dev/disk/by-label" / link).touch()
    outcome = fake.boot(f"mounts: [['LABEL={label}', /data]]\n")
    assert statuses(outcome)[f"mount LABEL={label} at /data"] == "done"


@pytest.mark.parametrize("option", ["_netdev", "x-systemd.automount", "x-systemd.after=a.service"])
def test_the_boot_does_not_wait_for_mounts_with_dependencies(
    fake: FakeMachine, option: str
) -> None:
    fake.boot(f"mounts: [['tmpfs', /data, tmpfs, '{option}']]\n")
    assert fake.commands[-1] == "systemctl --no-block start -- data.mount"


def test_noauto_is_not_mounted(fake: FakeMachine) -> None:
    outcome = fake.boot("mounts: [[tmpfs, /data, tmpfs, noauto]]\n")
    assert statuses(outcome)["mount tmpfs at /data"] == "skipped"
    assert fake.commands == ["systemctl daemon-reload"]


def test_a_disk_with_partitions_means_its_first_partition(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=2)
    fake.contents |= {"vdb": GPT, "vdb1": EXT4}
    fake.boot("mounts: [[vdb, /data]]\n")
    assert "UUID=0000-aaaa /data" in fake.text("etc/fstab")


@pytest.mark.parametrize(
    ("device", "named"),
    [
        ("vdx.2", "/dev/vdx2"),
        ("nvme0n1.2", "/dev/nvme0n1p2"),
        ("/dev/disk/by-id/x.2", "/dev/disk/by-id/x-part2"),
        ("/dev/disk/by-path/pci-0000:00:04.0", "/dev/disk/by-path/pci-0000:00:04.0"),
    ],
)
def test_a_missing_disk_has_the_name_that_udev_will_give_it(
    fake: FakeMachine, device: str, named: str
) -> None:
    fake.boot(f"mounts: [['{device}', /data]]\n")
    assert f"{named} /data auto" in fake.text("etc/fstab")


def test_swap_on_a_partition_is_activated(fake: FakeMachine) -> None:
    fake.disk("vdb", partitions=1)
    fake.contents |= {"vdb": GPT, "vdb1": {"TYPE": "swap", "UUID": "1234-5678"}}
    body = "mounts: [[vdb.1, none, swap, 'sw,pri=5', 0, 0]]\n"
    fake.boot(body)
    assert "UUID=1234-5678 none swap sw,pri=5,nofail 0 0\n" in fake.text("etc/fstab")
    assert fake.commands[-1] == "systemctl start -- dev-disk-by\\x2duuid-1234\\x2d5678.swap"
    (fake.root / "dev/disk/by-uuid").mkdir()
    (fake.root / "dev/disk/by-uuid/1234-5678").symlink_to("../../vdb1")
    (fake.root / "proc/swaps").write_text("Filename\n/dev/vdb1 partition 1 0 -2\n")
    assert set(statuses(fake.boot(body)).values()) == {"unchanged"}


def test_swap_that_is_not_there_yet_is_not_waited_for(fake: FakeMachine) -> None:
    outcome = fake.boot("mounts: [[/dev/vdz1, none, swap]]\n")
    assert statuses(outcome)["swap on /dev/vdz1"] == "failed"
    assert "/dev/vdz1 is missing; it is activated if it appears soon" in str(notes(outcome))
    assert fake.commands[-1] == "systemctl --no-block start -- dev-vdz1.swap"


def test_an_edited_line_stays_until_the_document_changes(fake: FakeMachine) -> None:
    fake.boot("mounts: [[tmpfs, /data, tmpfs]]\n")
    path = fake.root / "etc/fstab"
    path.write_text(path.read_text().replace("defaults", "noexec"))
    fake.boot("mounts: [[tmpfs, /data, tmpfs]]\n")
    assert "noexec" in path.read_text()
    fake.boot("mounts: [[tmpfs, /data2, tmpfs]]\n")
    assert "noexec" not in path.read_text()
    fake.boot("mounts: []\n")
    assert path.read_text() == ""


def test_a_link_in_place_of_a_mount_point_is_not_followed(fake: FakeMachine) -> None:
    (fake.root / "data").symlink_to(fake.root / "etc")
    outcome = fake.boot("mounts: [[tmpfs, /data, tmpfs], [tmpfs, /b, tmpfs]]\n")
    assert statuses(outcome)["mount tmpfs at /data"] == "failed"
    assert statuses(outcome)["mount tmpfs at /b"] == "done"


def test_units_are_named_as_systemd_names_them() -> None:
    assert escaped_path("/") == "-"
    assert escaped_path("/data") == "data"
    assert escaped_path("/srv/my-files/.a b") == r"srv-my\x2dfiles-.a\x20b"
    assert escaped_path("/.hidden") == r"\x2ehidden"
    assert escaped_path("/é") == r"\xc3\xa9"


@given(st.text(), st.lists(st.sampled_from(["a /a auto", "b /b auto"]), max_size=2))
def test_our_section_is_found_among_any_lines(text: str, lines: list[str]) -> None:
    once = with_section(text, "# begin", "# end", lines)
    assert with_section(once, "# begin", "# end", lines) == once
    without = with_section(once, "# begin", "# end", [])
    assert "a /a auto" in text or "a /a auto" not in without
