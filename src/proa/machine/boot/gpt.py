"""Read a GUID partition table and change the IDs of its partitions (UEFI 2.10, chapter 5.3).

A disk has two copies of the table, with checksums. To survive a power cut, write and flush the
backup first, then the primary copy. sfdisk flushes only once, after writing both, so that a power
cut can damage both.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Mapping, Sequence
from uuid import UUID

from proa.wire.record import dataclass, replace

_PROTECTIVE_SIZE_AT = 458
_HEADER = struct.Struct("<8sIIIIQQQQ16sQIII")
_SIGNATURE = b"EFI PART"
_ENTRY = struct.Struct("<16s16sQQQ72s")
_MAX_ARRAY = 1 << 20  # bytes; the usual array has 128 entries of 128 bytes

Read = Callable[[int, int], bytes]  # (offset, size) → bytes, fewer at the end of the disk


class GptError(ValueError):
    """There is no valid partition table."""


@dataclass(frozen=True)
class PartitionEntry:
    """A partition. ``index`` is its number for the kernel, from 1."""

    index: int
    type: UUID
    uuid: UUID
    name: str
    first_lba: int
    last_lba: int


@dataclass(frozen=True)
class Table:
    """A partition table. ``array`` is its entries as they are on the disk.

    ``places`` are the sectors of the header and the array of the backup, and of the primary copy.
    """

    sector: int
    header: bytes
    array: bytes
    places: tuple[tuple[int, int], tuple[int, int]]

    @property
    def entry_size(self) -> int:
        return int(_HEADER.unpack_from(self.header)[12])

    def entries(self) -> list[PartitionEntry]:
        """Return the partitions in the order of their numbers."""
        partitions = []
        for number, offset in enumerate(range(0, len(self.array), self.entry_size), start=1):
            kind, unique, first, last, _, name = _ENTRY.unpack_from(self.array, offset)
            if any(kind):
                text = name.decode("utf-16-le", "replace").partition("\0")[0]
                partitions.append(
                    PartitionEntry(
                        number, UUID(bytes_le=kind), UUID(bytes_le=unique), text, first, last
                    )
                )
        return partitions

    def with_uuids(self, uuids: Mapping[int, UUID]) -> Table:
        """Return the table with other IDs for some partitions (by index)."""
        array = bytearray(self.array)
        for index, uuid in uuids.items():
            offset = (index - 1) * self.entry_size + 16
            array[offset : offset + 16] = uuid.bytes_le
        return replace(self, array=bytes(array))

    def with_id(self, uuid: UUID) -> Table:
        """Return the table with another ID for the disk."""
        return replace(self, header=self.header[:56] + uuid.bytes_le + self.header[72:])

    def ending(self, index: int, end: int) -> Table:
        """Return the table in which a partition ends before the byte ``end``."""
        array = bytearray(self.array)
        struct.pack_into("<Q", array, (index - 1) * self.entry_size + 40, end // self.sector - 1)
        return replace(self, array=bytes(array))

    def entry(self, index: int) -> bytes:
        """Return a partition's entry as it is on the disk."""
        start = (index - 1) * self.entry_size
        return self.array[start : start + self.entry_size]

    def on_disk(self, size: int, more: Sequence[bytes] = ()) -> Table:
        """Return the table for a disk of ``size`` bytes, with ``more`` entries."""
        end = len(self.entries()) * self.entry_size
        array = (self.array[:end] + b"".join(more)).ljust(len(self.array), b"\0")
        last = size // self.sector - 1
        backup = last - -(-len(array) // self.sector)
        fields = list(_HEADER.unpack_from(self.header))
        fields[8] = backup - 1  # the last sector for partitions
        header = _HEADER.pack(*fields) + self.header[_HEADER.size :]
        return replace(self, header=header, array=array, places=((last, backup), self.places[1]))

    def protective_mbr(self, mbr: bytes) -> bytes:
        """Return the MBR of another disk, with a partition that covers this disk (UEFI 5.2.3)."""
        last_lba = self.places[0][0]
        fitted = bytearray(mbr)
        struct.pack_into("<I", fitted, _PROTECTIVE_SIZE_AT, min(last_lba, 0xFFFFFFFF))
        return bytes(fitted)

    def copies(self) -> list[list[tuple[int, bytes]]]:
        """Return the writes (byte offset, bytes) for the backup, and those for the primary copy."""
        backup, primary = self.places
        return [self._writes(*backup, primary[0]), self._writes(*primary, backup[0])]

    def _writes(self, header_lba: int, array_lba: int, other_lba: int) -> list[tuple[int, bytes]]:
        fields = list(_HEADER.unpack_from(self.header))
        size = fields[2]
        fields[3] = 0
        fields[5] = header_lba
        fields[6] = other_lba
        fields[10] = array_lba
        fields[13] = zlib.crc32(self.array)
        fields[3] = zlib.crc32(_HEADER.pack(*fields) + self.header[_HEADER.size : size])
        block = _HEADER.pack(*fields) + self.header[_HEADER.size : size]
        return [
            (array_lba * self.sector, self.array),
            (header_lba * self.sector, block.ljust(self.sector, b"\0")),
        ]


@dataclass(frozen=True)
class LoadedTable:
    """The table on a disk. ``intact`` is False if its copies differ or one is damaged."""

    table: Table
    intact: bool


def load(read: Read, size: int) -> LoadedTable:
    """Read the table of a disk of ``size`` bytes, from the backup if the primary is damaged."""
    for sector in (512, 4096):
        primary = _copy(read, sector, 1)
        backup_lba = primary.other if primary else size // sector - 1
        backup = _copy(read, sector, backup_lba)
        if valid := primary or backup:
            blocks = -(-len(valid.array) // sector)
            places = (
                (backup_lba, backup.array_lba if backup else backup_lba - blocks),
                (1, primary.array_lba if primary else 2),
            )
            intact = primary is not None and backup is not None and primary.array == backup.array
            return LoadedTable(Table(sector, valid.header, valid.array, places), intact)
    raise GptError("both copies of the partition table are damaged or missing")


@dataclass(frozen=True)
class _Copy:
    other: int
    array_lba: int
    header: bytes
    array: bytes


def _copy(read: Read, sector: int, lba: int) -> _Copy | None:
    """Read one copy and check its signature, position and checksums."""
    block = read(lba * sector, sector)
    if len(block) < sector or not block.startswith(_SIGNATURE):
        return None
    fields = _HEADER.unpack_from(block)
    size, crc, own_lba, other, array_lba, count, entry_size, array_crc = (
        fields[i] for i in (2, 3, 5, 6, 10, 11, 12, 13)
    )
    if not _HEADER.size <= size <= sector or own_lba != lba:
        return None
    if zlib.crc32(block[:16] + bytes(4) + block[20:size]) != crc:
        return None
    if entry_size < _ENTRY.size or entry_size % 8 or count * entry_size > _MAX_ARRAY:
        return None
    array = read(array_lba * sector, count * entry_size)
    if len(array) != count * entry_size or zlib.crc32(array) != array_crc:
        return None
    return _Copy(other, array_lba, block[:size], array)
