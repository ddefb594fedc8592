"""Make the new file from copies, differences and new bytes."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

from proa.wire.payload.patch.addresses import AddressMap, address_steps
from proa.wire.payload.patch.base import MAX_FILE, PIECE, PatchError, Reader, Stream, read_old
from proa.wire.payload.patch.control import ELF, Control, read_control
from proa.wire.payload.patch.layout import Layout, predict, read_layout


def apply(
    control: bytes, diff: Stream, extra: Stream, old: Reader, new_size: int
) -> Iterator[bytes]:
    """Yield the new file in order, in pieces of about :data:`PIECE` bytes.

    ``control`` is the complete control stream of this file. ``diff(n)`` and ``extra(n)`` return the
    next n bytes of their streams, and ``old(offset, n)`` returns n bytes of the old file. Raises
    :class:`PatchError`. The pieces until then are invalid.
    """
    buffer = bytearray()
    try:
        for piece in _apply(read_control(control, new_size), diff, extra, old):
            buffer += piece
            if len(buffer) >= PIECE:
                yield bytes(buffer)
                buffer.clear()
    except (struct.error, OverflowError) as error:
        raise PatchError(f"the patch has a number that does not fit: {error}") from None
    if buffer:
        yield bytes(buffer)


def _apply(
    control: Control, diff: Stream, extra: Stream, old: Reader
) -> Iterator[bytes | bytearray]:
    copies = control.copies
    layout: Layout | None = None
    if control.kind == ELF:
        layout = read_layout(old, control.old_size, control.btf_strings)
        more_steps = zip(*control.steps, strict=True)
        steps = address_steps(copies, layout.segments, control.segments, more_steps)
        addresses = AddressMap(steps)
    runs = _Runs(control)
    for length, start, to, more in copies:
        for done in range(0, length, PIECE):
            at = start + done
            piece: bytes | bytearray = read_old(
                old, at, min(PIECE, length - done), control.old_size
            )
            if layout is not None:
                place = to + done
                shift = place + control.segments.bias(place) - at - layout.segments.bias(at)
                piece = predict(layout, addresses, at, bytes(piece), shift)
            if runs.gap < len(piece):
                yield _corrected(piece, runs.within(len(piece)), diff)
            else:
                runs.gap -= len(piece)
                yield piece
        for done in range(0, more, PIECE):
            yield _take(extra, min(PIECE, more - done))
    if runs.left:
        raise PatchError("there are more differences than bytes that were copied")


class _Runs:
    """The runs of differences: skip ``gap`` equal bytes, then a run of different ones follows."""

    def __init__(self, control: Control) -> None:
        self._gaps = control.gaps.each()
        self._lengths = control.runs.each()
        self.left = control.run_count
        self.gap = MAX_FILE
        self._run = 0
        if self.left:
            self.gap, self._run = next(self._gaps), next(self._lengths)

    def within(self, size: int) -> list[tuple[int, int]]:
        """Return (offset, length) of each run, or part of one, in the next ``size`` bytes."""
        gaps = self._gaps
        lengths = self._lengths
        gap = self.gap
        run = self._run
        ranges = []
        at = 0
        while at + gap < size:
            at += gap
            count = min(run, size - at)
            ranges.append((at, count))
            at += count
            run -= count
            gap = 0
            if not run:
                self.left -= 1
                if not self.left:
                    gap = MAX_FILE
                    break
                gap = next(gaps)
                run = next(lengths)
                if not run:
                    raise PatchError("a run is empty")
        self.gap = gap - (size - at)
        self._run = run
        return ranges


def _corrected(piece: bytes | bytearray, runs: Sequence[tuple[int, int]], diff: Stream) -> bytes:
    """Return ``piece`` with its differences added."""
    data = _take(diff, sum(count for _, count in runs))
    out = bytearray(piece)
    taken = 0
    for at, count in runs:
        _add(out, at, data[taken : taken + count])
        taken += count
    return bytes(out)


def _take(stream: Stream, count: int) -> bytes:
    data = stream(count)
    if len(data) != count:
        raise PatchError("a stream of the patch ends early")
    return data


def _add(out: bytearray, at: int, data: bytes) -> None:
    """Add ``data`` to ``out`` at ``at``, byte by byte modulo 256."""
    if len(data) < 16:
        for place, byte in enumerate(data, start=at):
            out[place] = (out[place] + byte) & 255
        return
    # Add two large integers, but handle the highest bit of each byte separately to avoid carries.
    end = at + len(data)
    low = int.from_bytes(b"\x7f" * len(data), "little")
    first = int.from_bytes(out[at:end], "little")
    second = int.from_bytes(data, "little")
    total = ((first & low) + (second & low)) ^ ((first ^ second) & ~low)
    out[at:end] = total.to_bytes(len(data), "little")
