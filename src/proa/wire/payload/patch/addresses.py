"""Map the addresses of the old file to those of the new one, according to the copies."""

from __future__ import annotations

import heapq
import itertools
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

# The address of bytes that are not loaded is their file offset plus this.
UNLOADED = 1 << 60


@dataclass(frozen=True)
class Copies:
    """The copies of a patch: length, offset in the old file, and offset in the new file of each.

    ``extra`` is the number of new bytes after each copy.
    """

    length: Sequence[int]
    old: Sequence[int]
    new: Sequence[int]
    extra: Sequence[int]

    def __iter__(self) -> Iterator[tuple[int, int, int, int]]:
        """Yield (length, old offset, new offset, extra) of each copy."""
        return zip(self.length, self.old, self.new, self.extra, strict=True)


@dataclass(frozen=True)
class Segments:
    """The loaded segments of a file: (offset, size, address - offset), without overlaps."""

    loads: tuple[tuple[int, int, int], ...] = ()
    unloaded: int = UNLOADED

    def bias(self, offset: int) -> int:
        """Return the difference between address and file offset."""
        for start, size, bias in self.loads:
            if start <= offset < start + size:
                return bias
        return self.unloaded

    def cut(self, offset: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Split a file range into (start, end, bias) with a constant bias."""
        edges = {offset, end}
        for start, size, _ in self.loads:
            edges.update(edge for edge in (start, start + size) if offset < edge < end)
        ordered = sorted(edges)
        for start, stop in itertools.pairwise(ordered):
            yield start, stop, self.bias(start)


def _in_order(values: array[int]) -> Iterator[int]:
    """Yield the indices of ``values``, sorted by value. Equal values keep their order.

    Sorting all at once would need more memory than the rest of an update.
    """
    chunks = (
        array("I", sorted(range(at, min(at + _CHUNK, len(values))), key=values.__getitem__))
        for at in range(0, len(values), _CHUNK)
    )
    return heapq.merge(*chunks, key=values.__getitem__)


_CHUNK = 1 << 14


class AddressMap:
    """A map from old to new addresses: a step function of differences for all addresses."""

    def __init__(self, steps: Iterable[tuple[int, int, int]]) -> None:
        """``steps`` are (old address, end, new - old). Of overlapping ones, the longer counts."""
        # A large program has about 100,000 steps. As tuples, they would need more memory than the
        # rest of the update.
        low = array("Q")
        high = array("Q")
        change = array("q")
        for start, end, delta in steps:
            low.append(start)
            high.append(end)
            change.append(delta)
        kept_start = array("Q")
        kept_end = array("Q")
        kept_delta = array("q")
        for index in _in_order(low):
            start = low[index]
            end = high[index]
            if kept_end and start < kept_end[-1]:
                if end <= kept_end[-1] or end - start <= kept_end[-1] - kept_start[-1]:
                    start = kept_end[-1]
                else:
                    kept_end[-1] = start
            if start < end:
                kept_start.append(start)
                kept_end.append(end)
                kept_delta.append(change[index])
        del low, high, change
        starts = array("Q", [0])
        deltas = array("q", [kept_delta[0] if kept_delta else 0])
        last = 0
        for start, end, delta in zip(kept_start, kept_end, kept_delta, strict=True):
            if delta != deltas[-1]:
                # For addresses between two copies, the nearer one counts.
                starts.append((last + start + 1) // 2 if last else start)
                deltas.append(delta)
            last = end
        self.starts = starts
        self.deltas = deltas


def address_steps(
    copies: Copies, old: Segments, new: Segments, more: Iterable[tuple[int, int, int]] = ()
) -> Iterator[tuple[int, int, int]]:
    """Yield (old address, end, new - old) of all copies, followed by ``more``."""
    edges = sorted({edge for at, size, _ in old.loads for edge in (at, at + size)})
    for length, start, to, _ in copies:
        if length:
            end = start + length
            whole = bisect_right(edges, start) == bisect_left(edges, end)
            pieces = ((start, end, old.bias(start)),) if whole else old.cut(start, end)
            for low, high, bias in pieces:
                place = to + low - start
                delta = place + new.bias(place) - low - bias
                yield low + bias, high + bias, delta
    yield from more
