"""Find the disks of a mirror, and read what they record about themselves."""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from proa.machine.boot import slot
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System

STAMP_AT = (1 << 20) - 4096
"""The position of the stamp in the partition BIOS, far behind GRUB."""

_ALONE = 512  # from there: the next sector, with the time since which the disk runs alone
_STAMP = struct.Struct("<8s16sQ8s?")
_STAMP_MAGIC = b"PROAMIR1"
_MD_MAGIC = 0xA92B4EFC
_MD_UNUSED = 0xFFFD  # roles from here on: journal, faulty, spare
_MD_RECOVERING = 2


@dataclass(frozen=True)
class Stamp:
    """Which copy of the slots and of the ESP a disk has.

    ``count`` rises with each change. ``token`` is random, because disks that have run apart can
    reach the same count. Without ``complete``, only the ESP is that of this copy.
    """

    mirror: UUID
    count: int = 0
    token: bytes = bytes(8)
    complete: bool = False

    def next(self) -> Stamp:
        return Stamp(self.mirror, self.count + 1, os.urandom(8), complete=True)

    def has_esp_of(self, other: Stamp) -> bool:
        return (self.count, self.token) == (other.count, other.token)


@dataclass(frozen=True)
class Superblock:
    """What md has recorded on a ROOT partition.

    ``events`` rises while the array is written. ``whole`` is whether the partition has all data,
    and ``alone`` whether it was the only one in use. ``needed`` is the smallest size, in bytes, of
    a partition that can join it.
    """

    mirror: UUID
    events: int
    whole: bool
    alone: bool
    needed: int = 0


@dataclass(frozen=True)
class Member:
    """A disk of a mirror. ``raid`` is None until its ROOT has joined the array.

    ``alone_since`` is when it lost the other disk, in seconds since 1970, or 0.
    """

    name: str
    stamp: Stamp
    raid: Superblock | None
    partitions: Mapping[str, slot.Partition]
    alone_since: int = 0

    def __str__(self) -> str:
        return f"/dev/{self.name}"

    @property
    def slots(self) -> Mapping[str, slot.Slot]:
        return slot.slots_in(self.partitions)

    def node(self, partition: str) -> Path:
        return self.partitions[partition].node


def find(system: System, mirror: UUID) -> list[Member]:
    """Return the disks of a mirror that can be read."""
    disks = (read(system, path.name) for path in sorted(system.path("/sys/block").iterdir()))
    return [disk for disk in disks if disk and disk.stamp.mirror == mirror]


def read(system: System, name: str) -> Member | None:
    """Return the disk with this name, or None if it is not part of a mirror or cannot be read."""
    with contextlib.suppress(OSError, KeyError, MachineError):
        directory = system.path(f"/sys/block/{name}")
        numbers = directory.glob("*/partition")
        if not any(slot.uevent(number.parent).get("PARTNAME") == "usr-a" for number in numbers):
            return None
        partitions = slot.partitions(system, directory)
        block = _block(partitions["BIOS"].node, STAMP_AT)
        if stamp := load_stamp(block):
            raid = load_superblock(_block(partitions["ROOT"].node, 4096))
            ours = raid if raid and raid.mirror == stamp.mirror else None
            return Member(name, stamp, ours, partitions, *struct.unpack_from("<Q", block, _ALONE))
    return None


def write_stamp(system: System, bios: Path, stamp: Stamp) -> None:
    """Write a stamp to the partition BIOS. It fits in a sector, which is written atomically."""
    fields = (_STAMP_MAGIC, stamp.mirror.bytes, stamp.count, stamp.token, stamp.complete)
    _write_sector(system, bios, STAMP_AT, _STAMP.pack(*fields))


def write_alone_since(system: System, disk: Member, time: int) -> None:
    _write_sector(system, disk.node("BIOS"), STAMP_AT + _ALONE, struct.pack("<Q", time))


def _write_sector(system: System, node: Path, offset: int, data: bytes) -> None:
    with system.files.target(node) as target:
        target.write(offset, data.ljust(512, b"\0"))
        target.sync()


def load_stamp(block: bytes) -> Stamp | None:
    if not block.startswith(_STAMP_MAGIC):
        return None
    _, mirror, count, token, complete = _STAMP.unpack_from(block)
    return Stamp(UUID(bytes=mirror), count, token, complete)


def load_superblock(block: bytes) -> Superblock | None:
    """Parse a superblock of version 1.2 (Linux, include/uapi/linux/raid/md_p.h)."""
    if len(block) < 4096 or struct.unpack_from("<II", block) != (_MD_MAGIC, 1):
        return None
    (features,) = struct.unpack_from("<I", block, 8)
    size, offset, events = (struct.unpack_from("<Q", block, at)[0] for at in (80, 128, 200))
    number, devices = (struct.unpack_from("<I", block, at)[0] for at in (160, 220))
    roles = struct.unpack_from(f"<{min(devices, 1920)}H", block, 256)
    used = [index for index, role in enumerate(roles) if role < _MD_UNUSED]
    whole = number in used and not features & _MD_RECOVERING
    return Superblock(
        UUID(bytes=block[16:32]), events, whole, whole and len(used) == 1, 512 * (size + offset)
    )


def _block(node: Path, offset: int) -> bytes:
    with node.open("rb", buffering=0) as device:
        # md writes past the cache.
        os.posix_fadvise(device.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return os.pread(device.fileno(), 4096, offset)
