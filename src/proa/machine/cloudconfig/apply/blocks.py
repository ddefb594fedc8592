"""Find block devices, what is on them, and which ones are in use."""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.machine import Machine
from proa.machine.system import CommandFailed
from proa.machine.system.files import FileProblem
from proa.wire.record import dataclass

SETTLE_SECONDS = 10


@dataclass(frozen=True)
class Block:
    """A block device. ``name`` and ``disk`` are the kernel's names of it and its disk."""

    path: Path
    name: str
    disk: str
    number: int | None = None
    """The partition's number; ``None`` for a whole disk."""


def find(machine: Machine, text: str) -> Block:
    """Return the device with this path or, if it ends with ``.N``, its partition N."""
    block = _by_path(machine, text)
    stem, dot, number = text.rpartition(".")
    if block is None and dot and re.fullmatch(r"[0-9]{1,3}", number):
        disk = _by_path(machine, stem)
        if disk is None:
            settle(machine, stem)
            disk = _by_path(machine, stem)
        if disk is not None:
            return partition_of(machine, disk, int(number))
    if block is None:
        settle(machine, text)
        block = _by_path(machine, text)
    if block is None:
        raise FileProblem(f"there is no disk {printable(text, 200)}")
    return block


def _by_path(machine: Machine, text: str) -> Block | None:
    devices = os.path.realpath(machine.root / "dev")
    path = os.path.realpath(machine.root / text.lstrip("/"))
    if not path.startswith(f"{devices}/"):
        return None
    return _by_name(machine, Path(path).name, Path(path))


def _by_name(machine: Machine, name: str, path: Path | None = None) -> Block | None:
    directory = _sysfs(machine, name)
    if directory is None:
        return None
    partition = directory / "partition"
    number = int(partition.read_text()) if partition.exists() else None
    disk = directory.parent.name if number is not None else name
    return Block(path or machine.root / "dev" / name, name, disk, number)


def _sysfs(machine: Machine, name: str) -> Path | None:
    path = machine.root / "sys/class/block" / name
    return Path(os.path.realpath(path)) if path.exists() else None


def settle(machine: Machine, text: str | None = None) -> None:
    """Wait until udev has processed all changes or, with ``text``, until this device exists."""
    command = ("udevadm", "settle", f"--timeout={SETTLE_SECONDS}")
    until = (f"--exit-if-exists={machine.root / text.lstrip('/')}",) if text else ()
    with contextlib.suppress(CommandFailed):  # continue if udev is busy
        machine.run((*command, *until), b"")


def announce(machine: Machine, block: Block) -> None:
    """Make udev probe a device again, and wait for it.

    udev probes a device when a program that wrote to it closes it, but not while it is probing. So
    it can miss what e2label writes right after mkfs. Opening and closing the device again helps.
    ``udevadm trigger`` would write to /sys, which the service at boot must not do.
    """
    settle(machine)
    with contextlib.suppress(OSError):
        os.close(os.open(block.path, os.O_WRONLY | os.O_CLOEXEC))
    settle(machine)


def await_label(machine: Machine, label: str) -> None:
    """Wait until udev knows a label. ``udevadm settle`` can return before it has started."""
    path = machine.root / "dev/disk/by-label" / label
    with contextlib.suppress(CommandFailed):
        machine.run(("udevadm", "wait", f"--timeout={SETTLE_SECONDS}", "--", str(path)), b"")


_TAGS = {
    "UUID": "by-uuid",
    "LABEL": "by-label",
    "PARTUUID": "by-partuuid",
    "PARTLABEL": "by-partlabel",
}


def link_of(device: str) -> str | None:
    """Return udev's link for a tag in fstab(5) such as ``LABEL=data``; ``None`` if it is no tag.

    udev escapes ASCII characters other than letters, digits and ``#+-.:=@_`` as ``\\x`` and two
    digits (``encode_devnode_name`` in systemd).
    """
    tag, equals, value = device.partition("=")
    if not equals or tag not in _TAGS:
        return None
    escaped = re.sub(
        r"[^0-9A-Za-z#+\-.:=@_\x80-\U0010ffff]", lambda match: f"\\x{ord(match[0]):02x}", value
    )
    return f"/dev/disk/{_TAGS[tag]}/{escaped}"


def partitions(machine: Machine, disk: Block) -> list[Block]:
    """Return the partitions of a disk, sorted by number."""
    directory = _sysfs(machine, disk.name)
    blocks = [_by_name(machine, name) for name in _entries(directory)] if directory else []
    parts = [b for b in blocks if b is not None and b.number is not None and b.disk == disk.name]
    return sorted(parts, key=lambda block: block.number or 0)


def partition_of(machine: Machine, disk: Block, number: int) -> Block:
    for attempt in range(2):
        for block in partitions(machine, disk):
            if block.number == number:
                return block
        if attempt == 0:
            settle(machine)
    raise FileProblem(f"{disk.name} has no partition {number}")


# Devices in use.


def reject_if_system(machine: Machine, block: Block) -> None:
    """Raise :class:`FileProblem` for a device on one of Proa's own disks."""
    numbers = (number for where, number in mounted(machine) if where in ("/", "/usr", "/boot"))
    system = {name for number in numbers for name in below(machine, _by_number(machine, number))}
    if not system:
        raise FileProblem("cannot determine which disk Proa runs from, so no disk is changed")
    names = below(machine, block.name)
    if names & system:
        raise FileProblem(f"{block.name} is on the disk that Proa runs from")
    # A disk that has dropped out of the mirror is not below any mount.
    is_mirrored = any(name.startswith("md") for name in system)
    if is_mirrored and any(_labels(machine, name) >= {"usr-a", "ROOT"} for name in names):
        raise FileProblem(f"{block.name} is on a disk of the system's mirror")


def _labels(machine: Machine, disk: str) -> set[str]:
    """Return the names of a disk's partitions."""
    events = (machine.root / "sys/class/block" / disk).glob(f"{disk}*/uevent")
    text = "".join(path.read_text(errors="replace") for path in events)
    return set(re.findall("(?m)^PARTNAME=(.*)$", text))


def reject_if_used(machine: Machine, block: Block, besides: Collection[Block] = ()) -> None:
    """Raise :class:`FileProblem` for a device on Proa's own disks, or one that is in use by
    something other than the devices ``besides``."""
    reject_if_system(machine, block)
    users = {_by_number(machine, number) for _, number in mounted(machine)}
    users |= {Path(path).name for path in swaps(machine)}
    used = {name for user in users for name in below(machine, user)}
    parts = list(_holders(machine, block))
    for part, holders in parts:
        if part.name in used or holders - {other.name for other in besides}:
            raise FileProblem(f"{part.name} is in use")
    for part, holders in parts[1:] or parts:
        if not holders and _is_claimed(part):
            settle(machine)  # the programs of udev claim a device for a moment
            if _is_claimed(part):
                raise FileProblem(f"{part.name} is in use")


def _is_claimed(block: Block) -> bool:
    """Ask the kernel, which also knows btrfs and the mounts of other namespaces."""
    try:
        os.close(os.open(block.path, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except OSError as error:
        return error.errno == errno.EBUSY
    return False


def arrays_on(machine: Machine, block: Block) -> list[Block]:
    """Return the RAID arrays that have the device or one of its partitions."""
    names = {name for _, holders in _holders(machine, block) for name in holders}
    arrays = (_by_name(machine, name) for name in sorted(names) if name.startswith("md"))
    return [array for array in arrays if array]


def _holders(machine: Machine, block: Block) -> Iterator[tuple[Block, set[str]]]:
    """Yield the device and its partitions, each with the names of the devices on top of it."""
    for part in [block] if block.number is not None else [block, *partitions(machine, block)]:
        yield part, set(_entries(machine.root / "sys/class/block" / part.name / "holders"))


def mounted(machine: Machine) -> list[tuple[str, str]]:
    """Return (mount point, major:minor) of all mounts (proc_pid_mountinfo(5))."""
    try:
        text = (machine.root / "proc/self/mountinfo").read_text("utf-8", "surrogateescape")
    except OSError as error:
        raise FileProblem(f"/proc/self/mountinfo: {error.strerror}") from None
    lines = [line.split(" ") for line in text.split("\n")]
    return [(_unescaped(words[4]), words[2]) for words in lines if len(words) > 5]


def _unescaped(text: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text)


def swaps(machine: Machine) -> list[str]:
    try:
        text = (machine.root / "proc/swaps").read_text("utf-8", "surrogateescape")
    except FileNotFoundError:  # a kernel without swap
        return []
    return [_unescaped(line.split()[0]) for line in text.split("\n")[1:] if line.split()]


def _by_number(machine: Machine, number: str) -> str:
    return Path(os.path.realpath(machine.root / "sys/dev/block" / number)).name


def below(machine: Machine, name: str) -> set[str]:
    """Return the device, its disk, and all devices below them (dm-verity, RAID, LVM)."""
    names: set[str] = set()
    queue = [name]
    while queue:
        block = _by_name(machine, queue.pop())
        if block is None or block.name in names:
            continue
        names |= {block.name, block.disk}
        for directory in (_sysfs(machine, block.name), _sysfs(machine, block.disk)):
            queue += _entries(directory / "slaves") if directory is not None else ()
    return names


def _entries(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir()] if folder.is_dir() else []


_OF_THE_TABLE = ("DEVNAME", "PART_ENTRY_")
"""What blkid reports for an empty partition: its entry in the partition table."""


UNFINISHED = "proa-unfinished"
"""A temporary label. After a power cut, what has this label is created again."""
_XFS_IN_PROGRESS = 126
"""The offset of ``sb_inprogress``, which mkfs.xfs clears last."""


def size_of(block: Block) -> int:
    with block.path.open("rb") as file:
        return file.seek(0, os.SEEK_END)


def probe(machine: Machine, block: Block, start: int = 0, size: int = 0) -> dict[str, str]:
    """Return what is on the device or a part of it: ``TYPE``, ``LABEL``, ``UUID``, ``PTTYPE``."""
    with block.path.open("rb") as file:  # blkid does not distinguish empty from unreadable
        file.seek(start)
        head = file.read(4096)
    part = (f"--offset={start}", f"--size={size}") if size else ()
    code, output = machine.ask(("blkid", "-p", *part, "-o", "export", "--", str(block.path)), b"")
    if code == 2:
        return {}
    if code != 0:  # blkid found several signatures
        return {"TYPE": "unknown"}
    pairs = [line.split("=", 1) for line in output.splitlines() if "=" in line]
    tags = {
        name: re.sub(r"\\(.)", r"\1", value)  # blkid escapes spaces and quotes
        for name, value in pairs
        if not name.startswith(_OF_THE_TABLE)
    }
    if tags.get("TYPE") == "xfs" and head[_XFS_IN_PROGRESS : _XFS_IN_PROGRESS + 1] == b"\1":
        tags["LABEL"] = UNFINISHED
    return tags


def name_of(tags: Mapping[str, str]) -> str:
    label = f' "{printable(tags["LABEL"])}"' if "LABEL" in tags else ""
    if "TYPE" in tags:
        return f"{printable(tags['TYPE'])}{label}"
    return f"a partition table ({printable(tags.get('PTTYPE', 'unknown'))})"
