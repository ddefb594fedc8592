"""Parse the control stream of a patch.

The stream consists of LEB128 numbers below 2**63. Signed ones use the zigzag encoding::

    kind          0: plain, 1: ELF
    old size      bytes of the source that the patch may use
    copies        the number of copies
    only for ELF:
      relocatable   1 if the new file is ET_REL, otherwise 0
      segments      count; for each: offset, size, signed: address - offset
      BTF strings   1 + the size of the kernel's BTF strings (0 for the kernel), or 0 without BTF
      steps         count; for each: old address, size, signed: change
    runs          the number of runs of differences
    gap bytes     the size of the column `gaps`
    lengths       the length of each copy
    extras        the number of new bytes after each copy
    starts        signed: the start of each copy in the source, from the end of the previous copy
    gaps          the unchanged bytes before each run, from the end of the previous run
    run lengths   1 or more each, up to the end of the stream

The offset of a segment and the address of a step are relative to those of the previous one. Gaps
and runs count only copied bytes, and skip the new bytes between the copies.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from proa.wire.payload.patch.addresses import UNLOADED, Copies, Segments
from proa.wire.payload.patch.base import MAX_COPIES, MAX_FILE, MAX_SEGMENTS, PatchError

# The kinds of patches: the first number of the control stream.
PLAIN = 0
ELF = 1


class Numbers:
    """Read unsigned LEB128 numbers below 2**63 from ``data[at:end]``."""

    def __init__(self, data: bytes, at: int, end: int) -> None:
        if not 0 <= at <= end <= len(data):
            raise PatchError("a column of the control stream lies outside it")
        self._data = data
        self.at = at
        self._end = end

    def next(self) -> int:
        data = self._data
        at = self.at
        value = shift = 0
        while True:
            if at >= self._end or shift > 56:
                raise PatchError("the control stream ends early or has a number that is too long")
            byte = data[at]
            at += 1
            value |= (byte & 127) << shift
            if byte < 128:
                self.at = at
                return value
            shift += 7

    def signed(self) -> int:
        """Return the next number in zigzag encoding: 0, -1, 1, -2, …"""
        return _signed(self.next())

    def column(self, count: int, most: int) -> array[int]:
        """Return the next ``count`` numbers, which must not be greater than ``most``."""
        numbers = _numbers_up_to(most)
        for _ in range(count):
            value = self.next()
            if value > most:
                raise PatchError("a copy is longer than the file")
            numbers.append(value)
        return numbers

    def each(self) -> Iterator[int]:
        """Yield all remaining numbers."""
        # This is an inlined next(), because there are millions of numbers, mostly below 128.
        data = self._data
        end = self._end
        while self.at < end:
            byte = data[self.at]
            if byte < 128:
                self.at += 1
                yield byte
            else:
                yield self.next()
        raise PatchError("the control stream ends early")


def _numbers_up_to(most: int) -> array[int]:
    return array("I" if most < 1 << 32 else "Q")


def _signed(value: int) -> int:
    return (value >> 1) ^ -(value & 1)


@dataclass(frozen=True)
class Control:
    """A parsed control stream. Runs are read while the copies are made.

    ``steps`` are columns: address, end and change of each step.
    """

    kind: int
    old_size: int
    copies: Copies
    segments: Segments
    btf_strings: int | None
    steps: tuple[Sequence[int], Sequence[int], Sequence[int]]
    gaps: Numbers
    runs: Numbers
    run_count: int


def read_control(control: bytes, new_size: int) -> Control:
    """Parse a control stream, and check that it gives ``new_size`` bytes."""
    numbers = Numbers(control, 0, len(control))
    kind = numbers.next()
    old_size = numbers.next()
    count = numbers.next()
    if kind not in (PLAIN, ELF):
        raise PatchError(f"kind {kind} of patch is not known")
    if not 0 <= new_size <= MAX_FILE or old_size > MAX_FILE:
        raise PatchError("a file is too large")
    if count > MAX_COPIES:
        raise PatchError("too many copies")
    segments = Segments()
    step_starts = array("Q")
    step_ends = array("Q")
    step_changes = array("q")
    btf_strings: int | None = None
    if kind == ELF:
        relocatable = numbers.next()
        loads = numbers.next()
        if loads > MAX_SEGMENTS or relocatable > 1:
            raise PatchError("too many segments")
        places = []
        at = 0
        for _ in range(loads):
            at += numbers.next()
            size = numbers.next()
            bias = numbers.signed()
            if at + size > MAX_FILE:
                raise PatchError("a segment is too large")
            places.append((at, size, bias))
        segments = Segments(tuple(places), 0 if relocatable else UNLOADED)
        # One more than the number, 0 for none.
        btf_strings = numbers.next() - 1
        step_count = numbers.next()
        if btf_strings < 0:
            btf_strings = None
        if step_count > MAX_COPIES:
            raise PatchError("too many steps")
        at = 0
        for _ in range(step_count):
            at += numbers.next()
            size = numbers.next()
            delta = numbers.signed()
            if at + size >= 1 << 61 or abs(delta) >= 1 << 61:
                raise PatchError("a step is too large")
            step_starts.append(at)
            step_ends.append(at + size)
            step_changes.append(delta)
    run_count = numbers.next()
    gap_bytes = numbers.next()
    if run_count > len(control):
        raise PatchError("too many runs")
    length = numbers.column(count, old_size)
    extra = numbers.column(count, new_size)
    old = _numbers_up_to(old_size)
    new = _numbers_up_to(new_size)
    at = written = 0
    for size, more in zip(length, extra, strict=True):
        at += numbers.signed()
        if not 0 <= at <= at + size <= old_size:
            raise PatchError("a copy lies outside the old file")
        old.append(at)
        new.append(written)
        at += size
        written += size + more
        if written > new_size:
            raise PatchError("the patch makes more than the new file")
    if written != new_size:
        raise PatchError("the patch makes less than the new file")
    gaps = Numbers(control, numbers.at, numbers.at + gap_bytes)
    runs = Numbers(control, numbers.at + gap_bytes, len(control))
    copies = Copies(length, old, new, extra)
    steps = (step_starts, step_ends, step_changes)
    return Control(kind, old_size, copies, segments, btf_strings, steps, gaps, runs, run_count)
