"""Find the references in BTF, the type information of the kernel and its modules."""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from proa.wire.payload.patch.references import U32, WORD, ZERO, Part, Reference, Region

# Addresses for references in the BTF of a kernel module: types, strings of the kernel, and one
# address for the change in size of the kernel's strings.
BTF_TYPES = 1 << 52
BTF_STRINGS = 1 << 53
BTF_OWN = 1 << 54

# The kinds of BTF types (linux/btf.h): those whose third word is a type, the number of bytes after
# the first three words, and for each member its size and the offsets of a string and of types.
_BTF_HEADER = struct.Struct("<HBBIIIII")
_BTF_TYPED = frozenset((2, 8, 9, 10, 11, 12, 13, 14, 17, 18))
_BTF_FIXED = {1: 4, 3: 12, 14: 4, 17: 4}
_BTF_MEMBER = {
    4: (12, ((0, 0), (4, 1))),
    5: (12, ((0, 0), (4, 1))),
    6: (8, ((0, 0),)),
    13: (8, ((0, 0), (4, 1))),
    15: (12, ((0, 1),)),
    19: (12, ((0, 0),)),
}


@dataclass(frozen=True)
class Btf:
    """A parsed BTF section. All offsets are relative to its start.

    ``records`` are the offsets of all types in order, and ``fields`` those of all references.
    ``is_type`` says whether a reference is one to a type or to a string.
    """

    strings: int
    strings_size: int
    records: array[int]
    kinds: bytes
    fields: array[int]
    is_type: bytes


def read_btf(data: bytes) -> Btf:
    """Parse a BTF section as far as possible. This never fails."""
    records = array("I")
    fields = array("I")
    kinds = bytearray()
    is_type = bytearray()
    if len(data) < _BTF_HEADER.size:
        return Btf(0, 0, records, b"", fields, b"")
    magic, _, _, header, types, types_size, strings, strings_size = _BTF_HEADER.unpack_from(data)
    at = header + types
    end = min(at + types_size, len(data))
    if magic != 0xEB9F or header + strings + strings_size > len(data):
        return Btf(0, 0, records, b"", fields, b"")
    while at + 12 <= end:
        (info,) = U32.unpack_from(data, at + 4)
        kind = info >> 24 & 31
        count = info & 0xFFFF
        after = at + 12 + _BTF_FIXED.get(kind, 0)
        width, places = _BTF_MEMBER.get(kind, (0, ()))
        if after + width * count > end:
            break
        records.append(at)
        kinds.append(kind)
        fields.append(at)
        is_type.append(0)
        if kind in _BTF_TYPED:
            fields.append(at + 8)
            is_type.append(1)
        elif kind == 3:
            fields.extend((at + 12, at + 16))
            is_type += b"\1\1"
        if width:
            for member in range(after, after + width * count, width):
                for place, typed in places:
                    fields.append(member + place)
                    is_type.append(typed)
        at = after + width * count
    return Btf(header + strings, strings_size, records, bytes(kinds), fields, bytes(is_type))


def btf_region(data: bytes, offset: int, address: int, kernel_strings: int) -> Region:
    """Return the references in the BTF section ``data`` of a module."""
    scan = partial(_scan_btf, btf=read_btf(data), address=address, kernel_strings=kernel_strings)
    return Region(offset, offset + len(data), scan)


def _scan_btf(part: Part, btf: Btf, address: int, kernel_strings: int) -> Iterator[Reference]:
    first = part.start - part.first
    low = bisect_left(btf.fields, max(first + part.low, 0))
    high = bisect_left(btf.fields, max(first + part.high - 3, 0))
    for index in range(low, high):
        at = btf.fields[index] - first
        (value,) = U32.unpack_from(part.piece, at)
        if not value:
            continue
        if btf.is_type[index]:
            yield at, WORD, BTF_TYPES + value, ZERO
        elif value < kernel_strings:
            yield at, WORD, BTF_STRINGS + value, ZERO
        else:
            yield at, WORD, address + btf.strings + value - kernel_strings, BTF_OWN
