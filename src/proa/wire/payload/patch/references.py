"""The forms of a reference, and the ranges of a file in which scanners look for them."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

# A reference in a piece: its offset in the piece, its form (an index of FORMS), the old address of
# its target, and the old address that it is relative to. HERE is the address of the reference, and
# ZERO is address 0.
Reference = tuple[int, int, int, int]
HERE = -1
ZERO = -2


# The forms of a reference: (struct, bytes, sign, divisor, mask).
WORD, BACK, QUAD, INDEX, SECTION = range(5)
FORMS = (
    (struct.Struct("<I"), 4, 1, 1, (1 << 32) - 1),
    (struct.Struct("<I"), 4, -1, 1, (1 << 32) - 1),
    (struct.Struct("<Q"), 8, 1, 1, (1 << 64) - 1),
    (struct.Struct("<I"), 4, 1, 24, (1 << 32) - 1),
    (struct.Struct("<H"), 2, 1, 64, (1 << 16) - 1),
)


# Further forms: fields of arm64 instructions, which `arm64.relocate` changes.
BRANCH, PAGE, PAGE_OFFSET = range(5, 8)

WIDTHS = (*(width for _, width, *_ in FORMS), 4, 4, 4)
"""The bytes of each form."""

I32 = struct.Struct("<i")
U32 = struct.Struct("<I")


@dataclass(frozen=True)
class Part:
    """The bytes ``low`` to ``high`` of ``piece``, which starts at offset ``start`` of the file.

    They belong to a region that starts at offset ``first``.
    """

    piece: bytes
    start: int
    low: int
    high: int
    first: int

    def records(self, fields: struct.Struct, skip: int = 0) -> Iterator[tuple[int, Any]]:
        """Return (offset in the piece, fields) of each complete record.

        The first record is ``skip`` bytes after the start of the region.
        """
        first = self.first + skip - self.start
        at = max(first, self.low)
        at += (first - at) % fields.size
        end = at + max(self.high - at, 0) // fields.size * fields.size
        rows = fields.iter_unpack(memoryview(self.piece)[at:end])
        return zip(range(at, end, fields.size), rows, strict=True)


Scanner = Callable[[Part], Iterator[Reference]]


@dataclass(frozen=True)
class Region:
    """A range of an ELF file (file offsets) with references of one kind."""

    start: int
    end: int
    scan: Scanner
