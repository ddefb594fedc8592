"""Find what two files have in common, with bsdiff.

bsdiff needs 16 bytes of memory for each byte of the old file. If this host lacks that, each piece
of the new file is compared only with the part of the old file around the same position.
"""

from __future__ import annotations

import bz2
import hashlib
import math
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from proa.factory import memory

BYTES_PER_BYTE = 32
"""The memory that a whole patch needs at most, for each byte of its file."""

IN_PIECES = 720 << 20
"""What the patch of a kernel needs, or of another file that is compared in pieces."""

_WINDOW = 16 << 20
_PIECE = 10 << 20
_PADDING = re.compile(rb"\x00{4096,}|\xcc{4096,}")
_HEADER = 32
_MATCH = 8
"""About how many bytes a match costs."""


class Match(NamedTuple):
    """``length`` similar bytes at ``old`` and ``new``, followed by ``extra`` new bytes."""

    length: int
    old: int
    new: int
    extra: int


def budget() -> int:
    """Return the bytes of memory that the patches in progress may take together."""
    return memory.limit() * 2 // 3


def largest() -> float:
    """Return the size of the largest file for whose patch there is enough memory."""
    return math.inf if (available := budget()) >= IN_PIECES else available // BYTES_PER_BYTE


def matches(old: bytes, new: bytes) -> Iterator[Match]:
    """Yield the matches that cover ``new``, in order."""
    if len(old) <= max(_WINDOW, budget() // BYTES_PER_BYTE):
        yield from _compare(bytes(old), bytes(new), 0, 0)
        return
    for new_start in range(0, len(new), _PIECE):
        piece = _without_padding(new[new_start : new_start + _PIECE])
        starts = _window_starts(len(old), len(new), new_start + len(piece) // 2)
        choices = (
            list(_compare(_without_padding(old[at : at + _WINDOW]), piece, at, new_start))
            for at in starts
        )
        yield from min(choices, key=lambda choice: sum(match.extra + _MATCH for match in choice))


def _without_padding(data: bytes) -> bytes:
    """Replace each long run of padding with the start of the same noise.

    A kernel has megabytes of it. If a piece ends inside such a run, bsdiff takes quadratic time.
    """
    return _PADDING.sub(lambda run: hashlib.shake_128(run[0][:1]).digest(len(run[0])), data)


def _window_starts(old_size: int, new_size: int, middle: int) -> list[int]:
    """Return where to search the old file for the piece of the new one that has this ``middle``."""
    last = old_size - _WINDOW
    if abs(old_size - new_size) > _WINDOW - _PIECE:  # its position says nothing
        return [*range(0, last, _WINDOW // 2), last]
    return [max(0, min(middle * old_size // new_size - _WINDOW // 2, last))]


def _compare(old: bytes, new: bytes, old_at: int, new_at: int) -> Iterator[Match]:
    # The numbers have 64 bits: little-endian, with the sign only in the top bit.
    raw = np.frombuffer(_control(old, new), "<i8")
    triples = np.where(raw < 0, -(raw & np.int64(2**63 - 1)), raw).reshape(-1, 3)
    for length, extra, seek in triples.tolist():
        yield Match(length, old_at, new_at, extra)
        old_at += length + seek
        new_at += length + extra


def _control(old: bytes, new: bytes) -> bytes:
    """Return the control stream of bsdiff's format."""
    try:
        from bsdiff4.core import diff
    except ImportError:  # Debian has the program, but not the library
        return _control_from_program(old, new)
    return bytes(diff(old, new)[0])


def _control_from_program(old: bytes, new: bytes) -> bytes:
    with tempfile.TemporaryDirectory(prefix="proa-") as directory:
        Path(directory, "old").write_bytes(old)
        Path(directory, "new").write_bytes(new)
        subprocess.run(["bsdiff", "old", "new", "patch"], cwd=directory, check=True)
        with Path(directory, "patch").open("rb") as patch:
            length = int.from_bytes(patch.read(_HEADER)[8:16], "little")
            return bz2.decompress(patch.read(length))
