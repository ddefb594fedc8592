"""Remember what the destination has of a file, and find the blocks that differ from it.

Only the source reads, and with :mod:`extents` only what was written. rsync would read each changed
file completely on both machines, while requests wait.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Executor, Future

from proa.machine.apps.move import extents

BLOCK = 64 << 10
GROUP = 32 * BLOCK
"""So much is read at once."""
_DIGEST = 16
_ZEROS = bytes(BLOCK)
_READ_AHEAD = 8

Piece = tuple[int, memoryview]
"""An offset in a file, and the bytes there."""


class Content:
    """The digests of a file's blocks, as they were sent. A block of zeros has a digest of zeros."""

    __slots__ = ("_clone", "_groups")

    def __init__(self) -> None:
        self._groups: dict[int, bytearray] = {}
        self._clone: int | None = None

    @property
    def has_clone(self) -> bool:
        return self._clone is not None

    def changes(self, file: int, size: int, clone: int | None, pool: Executor) -> Iterator[Piece]:
        """Yield what a copy that is cut or extended to ``size`` needs to become equal to the file.

        This keeps the file's new ``clone``, if there is one, and reads that instead.
        """
        ranges = [(0, size)]
        earlier, self._clone = self._clone, clone
        if earlier is not None:
            if clone is not None:
                with contextlib.suppress(OSError):  # the file system does not list extents
                    old, new = list(extents.read(earlier)), list(extents.read(clone))
                    ranges = extents.differences(old, new, size // BLOCK * BLOCK)
                    ranges.append((size // BLOCK * BLOCK, size))
            os.close(earlier)
        self._cut(size)
        file = file if clone is None else clone
        waiting: deque[Future[list[Piece]]] = deque()
        for start, end in _runs(ranges, size):
            if start // GROUP not in self._groups and _is_hole(file, start, end):
                continue
            digests = self._groups.setdefault(start // GROUP, bytearray())
            digests += bytes(max(0, _blocks(end - start // GROUP * GROUP) * _DIGEST - len(digests)))
            if size <= GROUP:
                yield from _compare(file, start, end, digests)
            else:
                waiting.append(pool.submit(_compare, file, start, end, digests))
            if len(waiting) > _READ_AHEAD:
                yield from waiting.popleft().result()
        for future in waiting:
            yield from future.result()

    def close(self) -> None:
        """Free the blocks that only the clone has."""
        if self._clone is not None:
            os.close(self._clone)
            self._clone = None

    def _cut(self, size: int) -> None:
        for group in [group for group in self._groups if (group + 1) * GROUP > size]:
            del self._groups[group][_blocks(max(0, size - group * GROUP)) * _DIGEST :]


def _blocks(size: int) -> int:
    return -(-size // BLOCK)


def _is_hole(file: int, start: int, end: int) -> bool:
    try:
        return os.lseek(file, start, os.SEEK_DATA) >= end
    except OSError as error:
        return error.errno == errno.ENXIO


def _compare(file: int, start: int, end: int, digests: bytearray) -> list[Piece]:
    """Record the digests of blocks in one group, and return the runs of those that differ."""
    data = memoryview(bytearray(end - start))  # it stays zero where the file has shrunk
    filled = 0
    while filled < len(data) and (count := os.preadv(file, [data[filled:]], start + filled)):
        filled += count
    changed: list[tuple[int, int]] = []
    for offset in range(0, len(data), BLOCK):
        block = data[offset : offset + BLOCK]
        is_zero = _ZEROS.startswith(block)
        digest = _ZEROS[:_DIGEST] if is_zero else hashlib.sha256(block).digest()[:_DIGEST]
        at = (start + offset) % GROUP // BLOCK * _DIGEST
        if digests[at : at + _DIGEST] != digest:
            digests[at : at + _DIGEST] = digest
            first = changed.pop()[0] if changed and changed[-1][1] == offset else offset
            changed.append((first, offset + BLOCK))
    return [(start + first, data[first:last]) for first, last in changed]


def _runs(ranges: Iterable[tuple[int, int]], size: int) -> Iterator[tuple[int, int]]:
    """Yield the whole blocks of sorted ranges, each once, in runs that stay within a group."""
    position = 0
    for start, end in ranges:
        position = max(position, start // BLOCK * BLOCK)
        limit = min(_blocks(end) * BLOCK, size)
        while position < limit:
            stop = min(limit, (position // GROUP + 1) * GROUP)
            yield position, stop
            position = stop
