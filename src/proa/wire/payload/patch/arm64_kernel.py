"""Find the references in an arm64 kernel. Every guess is part of the format.

That file has no section headers, so its content tells code from data. Addresses are its offsets.
Its header is specified in the kernel's Documentation/arch/arm64/booting.rst.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator
from functools import partial

from proa.wire.payload.patch.arm64 import scan_arm64
from proa.wire.payload.patch.base import MAX_BTF, Reader, read_old
from proa.wire.payload.patch.btf import btf_region
from proa.wire.payload.patch.elf import SHT_PROGBITS, Section
from proa.wire.payload.patch.references import HERE, QUAD, WORD, ZERO, Part, Reference, Region

_BASE = 0xFFFF800080000000
"""The address that Linux is linked for."""
_ZEROED = 16 << 20
"""The most that follows the file in memory."""
_BLOCK = 1 << 16
_RET = bytes.fromhex("c0035fd6")
_BTF = bytes.fromhex("9feb0100 18000000 00000000")
_BTF_HEADER = struct.Struct("<16xII")
_PAIR = struct.Struct("<ii")
_FAR = 1 << 16
"""Smaller negative numbers are rarely distances."""


def is_kernel(start: bytes) -> bool:
    """Return whether a file with these first 64 bytes is an arm64 kernel."""
    return start[:2] == b"MZ" and start[56:60] == b"ARM\x64"


def guess_sections(old: Reader, size: int) -> list[Section]:
    """Divide a kernel into ``.text``, ``.data`` and ``.BTF``."""
    starts: dict[int, bytes] = {}
    btf = range(0)
    for at in range(0, size, _BLOCK):
        block = read_old(old, at, min(_BLOCK + _BTF_HEADER.size, size - at), size)
        starts[at] = b".text" if block.count(_RET, 0, _BLOCK) >= 8 else b".data"
        offset = block.find(_BTF)
        if not btf and 0 <= offset <= len(block) - _BTF_HEADER.size:
            length = _BTF_HEADER.size + sum(_BTF_HEADER.unpack_from(block, offset))
            if length <= MAX_BTF and at + offset + length < size:
                btf = range(at + offset, at + offset + length)
    if btf:
        starts = {at: name for at, name in starts.items() if at not in btf}
        starts |= {btf.start: b".BTF", btf.stop: b".data"}
    bounds = [next(run) for _, run in itertools.groupby(sorted(starts), starts.get)]
    return [_section(starts[at], at, end) for at, end in itertools.pairwise([*bounds, size])]


def _section(name: bytes, start: int, end: int) -> Section:
    return Section(
        index=0,
        name=name,
        type=SHT_PROGBITS,
        flags=0,
        address=start,
        offset=start,
        size=end - start,
        link=0,
        info=0,
        entry=0,
    )


def regions(
    old: Reader, size: int, sections: list[Section], btf_strings: int | None
) -> Iterator[Region]:
    """Yield the regions of the sections from :func:`guess_sections`."""
    last = size + _ZEROED
    for section in sections:
        start = section.offset
        if section.name == b".text":
            yield Region(start, section.end, partial(scan_arm64, bias=0, first=0, last=last))
        elif section.name == b".data":
            yield Region(start + -start % 8, section.end, partial(_scan_data, last=last))
        elif btf_strings is not None:
            yield btf_region(read_old(old, start, section.size, size), start, start, btf_strings)


def _scan_data(part: Part, last: int) -> Iterator[Reference]:
    """Find pointers, and the entries of tables that lead back to code."""
    for at, (low, high) in part.records(_PAIR):
        pointer = (high << 32 | low & 0xFFFFFFFF) % (1 << 64) - _BASE
        if 0 <= pointer < last:
            yield at, QUAD, pointer, ZERO
            continue
        for place, distance in ((at, low), (at + 4, high)):
            if -(part.start + place) <= distance < -_FAR:
                yield place, WORD, part.start + place + distance, HERE
