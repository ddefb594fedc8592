"""Find the unchanged parts of a file without reading it, on a file system that can clone files.

A clone shares the blocks of its original, and a write to a shared block goes to a new one. So where
two clones of a file still have the same block on the disk, nothing was written between them.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from proa.machine.apps.data import mirror

_FIEMAP = 0xC020660B
_REQUEST = struct.Struct("=QQIII4x")
_EXTENT = struct.Struct("=QQQ16xI12x")
_AT_ONCE = 4096
_LAST = 0x1
_SHARED = 0x2000
"""With any flag but these two, the position of an extent does not identify its content."""


class Extent(NamedTuple):
    """A part of a file that is contiguous on the disk."""

    start: int
    end: int
    shift: int
    """Its position on the disk, minus its position in the file."""


def clone(file: int, directory: int) -> int | None:
    """Return a clone of an open file, or None. It has no name, so it vanishes when it is closed."""
    try:
        copy = os.open(".", os.O_TMPFILE | os.O_RDWR, 0o600, dir_fd=directory)
    except OSError:
        return None
    try:
        if mirror.clone(file, copy):
            return copy
    except OSError:
        pass  # the disk is full
    os.close(copy)
    return None


def read(file: int) -> Iterator[Extent]:
    """Yield the plain extents of a file in their order."""
    position = 0
    while True:
        buffer = bytearray(_REQUEST.size + _AT_ONCE * _EXTENT.size)
        _REQUEST.pack_into(buffer, 0, position, (1 << 62), 0, 0, _AT_ONCE)
        fcntl.ioctl(file, _FIEMAP, buffer)
        count = _REQUEST.unpack_from(buffer)[3]
        found = buffer[_REQUEST.size : _REQUEST.size + count * _EXTENT.size]
        for start, physical, length, flags in _EXTENT.iter_unpack(found):
            position = start + length
            if not flags & ~(_LAST | _SHARED):
                yield Extent(start, position, physical - start)
        if count < _AT_ONCE:
            return


def differences(old: Sequence[Extent], new: Sequence[Extent], size: int) -> list[tuple[int, int]]:
    """Return the start and end of each range below ``size`` that two clones do not share."""
    ranges = []
    position = 0
    left = right = 0
    while left < len(old) and right < len(new):
        start = max(old[left].start, new[right].start)
        end = min(old[left].end, new[right].end, size)
        if start < end and old[left].shift == new[right].shift:
            ranges.append((position, start))
            position = end
        if old[left].end <= new[right].end:
            left += 1
        else:
            right += 1
    return [(start, end) for start, end in (*ranges, (position, size)) if start < end]
