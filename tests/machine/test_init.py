"""os/init.c starts the system from any healthy disk, and never from a corrupt one.

QEMU boots a release's kernel and initrd directly, and stops as soon as the expected output appears
on the serial port.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa import paths
from proa.machine.boot import gpt
from proa.testbed.machines import qemu
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Accelerator
from proa.wire import manifest
from support.priority import prefer

STARTED = r"systemd \d+.* running in system mode"
SECTOR = 512


class Disk:
    """A copy of a release's disk image."""

    def __init__(self, release: Path, path: Path) -> None:
        self.release, self.path = release, path
        subprocess.run(["cp", "--sparse=always", str(release / "disk.raw"), str(path)], check=True)
        self.resize(8)

    def resize(self, gib: int) -> None:
        os.truncate(self.path, gib << 30)

    def partition(self, name: str) -> tuple[int, int]:
        """Return the start and the size of a partition in bytes."""
        with self.path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            table = gpt.load(lambda at, count: os.pread(file.fileno(), count, at), size)
        entry = next(entry for entry in table.table.entries() if entry.name == name)
        return entry.first_lba * SECTOR, (entry.last_lba + 1 - entry.first_lba) * SECTOR

    @contextlib.contextmanager
    def mounted_root(self) -> Iterator[Path]:
        start, size = self.partition("ROOT")
        root = self.path.with_suffix(".root")
        root.mkdir(exist_ok=True)
        options = f"loop,offset={start},sizelimit={size}"
        subprocess.run(["mount", "-o", options, self.path, root], check=True)
        try:
            yield root
        finally:
            subprocess.run(["umount", root], check=True)

    def read(self, offset: int, size: int) -> bytes:
        with self.path.open("rb") as file:
            return os.pread(file.fileno(), size, offset)

    def write(self, offset: int, data: bytes) -> None:
        with self.path.open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def boot(self, expected: str, *, root_hash: str = "", skip_waiting: bool = False) -> str:
        """Boot until the pattern ``expected`` appears; return the output."""
        contents = manifest.load((self.release / "manifest.json").read_bytes())
        options = f"usrhash={root_hash or contents.root_hash} gpt panic=1 console=ttyS0 loglevel=7"
        log = self.path.with_suffix(".log")
        log.unlink(missing_ok=True)
        emulator = Emulator.from_cache(paths.cache_dir(), print)
        # The clock counts instructions, and skips the time that the guest sleeps.
        clock = ["-icount", "shift=0,sleep=off"] if skip_waiting else []
        accelerator = [] if skip_waiting else qemu.accelerator_options(Accelerator.TCG)
        child = subprocess.Popen(
            emulator.system(
                *("-machine", "q35,hpet=off", "-cpu", "max", *accelerator, *clock),
                *("-m", "512", "-nodefaults", "-display", "none", "-no-reboot"),
                *("-kernel", str(self.release / "vmlinuz")),
                *("-initrd", str(self.release / "initrd")),
                *("-append", f"{options} cryptomgr.notests no_timer_check"),
                *("-drive", f"if=none,id=disk,file={self.path},format=raw"),
                *("-device", "virtio-blk-pci,drive=disk", "-serial", f"file:{log}"),
            ),
            start_new_session=True,
        )
        prefer(child.pid)
        end = time.monotonic() + 300
        try:
            while True:
                ended = child.poll() is not None
                text = log.read_text(errors="replace") if log.exists() else ""
                if re.search(expected, text):
                    return text
                assert not ended and time.monotonic() < end, f"no {expected!r} in:\n{text[-3000:]}"
                time.sleep(0.2)
        finally:
            child.kill()
            child.wait()


@pytest.fixture
def disk(release: Path, tmp_path: Path) -> Disk:
    return Disk(release, tmp_path / "disk")


def test_new_damaged_and_enlarged_disks_boot(disk: Disk) -> None:
    disk.boot(STARTED)
    start, size = disk.partition("ROOT")
    assert disk.read(start, 4) == b"XFSB"

    disk.resize(10)
    disk.boot(STARTED)
    assert disk.partition("ROOT") == (start, size + (2 << 30))
    with disk.mounted_root() as root:  # this also replays the log
        assert shutil.disk_usage(root).total > size + (2 << 30) - (128 << 20)

    # Damage the superblock's label, so that its checksum is wrong.
    disk.write(start + 108, b"X")
    assert "checked the root file system" in disk.boot(STARTED)

    # With changes in the log, a repair would lose data, so the owner must decide.
    with disk.mounted_root() as root:
        (root / "in-the-log").touch()
        subprocess.run(["xfs_io", "-x", "-c", "shutdown -f", root], check=True)
    disk.write(start + 108, b"Y")
    disk.boot("cannot start this system.*: cannot repair the root file system on .*xfs_repair")


def test_damaged_and_enlarged_disks_with_ext4_boot(disk: Disk) -> None:
    disk.boot(STARTED)
    start, size = disk.partition("ROOT")
    root = f"{disk.path}?offset={start}"
    disk.write(start, bytes(4096))
    mkfs = ["mkfs.ext4", "-qF", "-b4096", f"-Eoffset={start},nodiscard"]
    subprocess.run([*mkfs, disk.path, str(size // 4096)], check=True)

    # Set the flag for errors in the file system.
    subprocess.run(["debugfs", "-w", "-R", "ssv state 3", root], check=True, capture_output=True)
    assert "checked the root file system" in disk.boot(STARTED)

    disk.resize(10)
    disk.boot(STARTED)
    start, new_size = disk.partition("ROOT")
    assert new_size == size + (2 << 30)
    output = subprocess.run(["dumpe2fs", "-h", root], check=True, capture_output=True, text=True)
    blocks = re.search(r"Block count: +(\d+)", output.stdout)
    assert blocks and int(blocks[1]) * 4096 > new_size - (64 << 20)

    # Erase the root file system, so that it cannot be repaired.
    hole = ["fallocate", "--punch-hole", f"--offset={start}", f"--length={new_size}"]
    subprocess.run([*hole, str(disk.path)], check=True)
    disk.boot("cannot start this system.*: cannot repair the root file system on /dev/vda8")


def test_the_boot_partition_is_repaired_after_a_power_cut(disk: Disk) -> None:
    start, _ = disk.partition("ESP")
    # Linux sets this bit while a FAT file system is mounted.
    disk.write(start + 65, b"\1")
    assert "checked /dev/vda1 (fsck.fat: exit status 1)" in disk.boot(STARTED)
    with disk.path.open("rb") as file:
        file.seek(start + 65)
        assert file.read(1) == b"\0"


def test_a_machine_with_a_wrong_bit_in_usr_does_not_boot(disk: Disk) -> None:
    start, _ = disk.partition("usr-a")
    with disk.path.open("rb") as file:
        file.seek(start + 1024)
        byte = file.read(1)[0]
    disk.write(start + 1024, bytes([byte ^ 1]))
    text = disk.boot("Kernel panic")
    assert "dm-verity device corrupted" in text


def test_a_machine_reboots_if_usr_is_missing(disk: Disk) -> None:
    text = disk.boot("Rebooting in 1 seconds", root_hash="5" * 64, skip_waiting=True)
    assert re.search(
        r"cannot start this system.*: no disk has a /usr with the root hash 5{64}", text
    )
