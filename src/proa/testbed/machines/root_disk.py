"""Give a machine in systemd-nspawn its own root file system, in a sparse file.

Only the machine's mount namespace has it mounted. The kernel therefore unmounts it and detaches its
loop device when the machine ends, for whatever reason.
"""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
from pathlib import Path
from typing import Literal

FileSystem = Literal["xfs", "ext4"]

FILE = "root.raw"
DEFAULT_SIZE = 8 << 30

_MKFS = {
    "xfs": ("mkfs.xfs", "-q", "-m", "reflink=1"),
    # Without lazy initialization, nothing writes in the background while a benchmark runs.
    "ext4": ("mkfs.ext4", "-q", "-m0", "-Tdefault", "-Elazy_itable_init=0,lazy_journal_init=0"),
}

# XFS and ext4 share this ioctl (XFS_IOC_GOINGDOWN, EXT4_IOC_SHUTDOWN).
_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2


def create(file: Path, kind: FileSystem, size: int) -> None:
    """Create an empty file system of ``size`` bytes. XFS needs at least 300 MiB."""
    with file.open("xb") as new:
        new.truncate(size)
    subprocess.run([*_MKFS[kind], "-L", "ROOT", file], check=True)


def mount(device: Path, root: Path) -> None:
    """Mount ``device`` on ``root``, and move the files that were in ``root`` onto it.

    ``root/boot`` stays on the host: it stands for the EFI system partition.
    """
    with device.open("rb") as file:
        # A copy of a machine has the same UUID.
        options = ("-o", "nouuid") if file.read(4) == b"XFSB" else ()
    staging = root.with_name("root.mount")
    staging.mkdir(exist_ok=True)
    subprocess.run(["mount", *options, device, staging], check=True)
    (staging / "boot").mkdir(exist_ok=True)
    if new := [path for path in root.iterdir() if path.name != "boot"]:
        subprocess.run(["cp", "-a", *new, staging], check=True)
        subprocess.run(["sync", "--file-system", staging], check=True)
        subprocess.run(["rm", "-r", *new], check=True)
    subprocess.run(["mount", "--bind", root / "boot", staging / "boot"], check=True)
    subprocess.run(["mount", "--move", staging, root], check=True)


def lose_unwritten_data(root: Path, file: Path) -> None:
    """Stop all writes to the file system on ``root`` at once, if it is the one in ``file``."""
    try:
        directory = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    except (FileNotFoundError, ProcessLookupError):  # the machine has just ended
        return
    try:
        # Until the machine has mounted it, ``root`` is on the host's own file system.
        number = os.fstat(directory).st_dev
        backing = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/loop/backing_file")
        if backing.exists() and backing.read_text() == f"{file.resolve()}\n":
            fcntl.ioctl(directory, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
    finally:
        os.close(directory)
