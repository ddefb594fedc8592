"""Find the references in code and tables of an ELF file. Every guess is part of the format."""

from __future__ import annotations

import re
import struct
from array import array
from bisect import bisect_left
from collections.abc import Iterator

from proa.wire.payload.patch.addresses import UNLOADED
from proa.wire.payload.patch.elf import (
    KERNEL,
    R_PC32,
    R_PLT32,
    RELA,
    SECTION_HEADER,
    STT_TLS,
    SYMBOL,
    ElfFile,
)
from proa.wire.payload.patch.references import (
    BACK,
    FORMS,
    HERE,
    I32,
    INDEX,
    QUAD,
    SECTION,
    U32,
    WORD,
    ZERO,
    Part,
    Reference,
    Scanner,
)

_PAIR = struct.Struct("<ii")
_PLT_ENTRY = struct.Struct("<6xBi5x")
_FDE = struct.Struct("<IiI")

# Instructions with a 32-bit displacement: call, jmp, jcc, and common operations with a RIP-relative
# operand (ModRM: mod 00, r/m 101). This is an approximation. Wrong matches rarely matter, and cost
# only a few bytes.
_X86 = re.compile(
    rb"[\xe8\xe9]|\x0f[\x80-\x8f]"
    rb"|(?:[\x01\x03\x09\x0b\x21\x23\x29\x2b\x31\x33\x38-\x3b\x63\x80\x81\x83-\x8d\xc6\xc7"
    rb"\xf6\xf7\xff\x69\x6b\xd1\xd3]|\x0f[\x10-\x17\x28-\x2f\x40-\x7f\xa0-\xff]"
    rb"|(?:\xc5.|\xc4[\x01-\x03\x41-\x43\x61-\x63\x81-\x83\xc1-\xc3\xe1-\xe3].|\x62...)[\x10-\xff])"
    rb"[\x05\x0d\x15\x1d\x25\x2d\x35\x3d]",
    re.DOTALL,
)


def scan_x86(part: Part, bias: int, first: int, last: int) -> Iterator[Reference]:
    piece = part.piece
    unpack = I32.unpack_from
    here = part.start + bias + 4
    done = part.low
    for match in _X86.finditer(piece, part.low, part.high - 4):
        at = match.end()
        if match.start() >= done:
            target = here + at + unpack(piece, at)[0]
            if first <= target < last:
                yield at, WORD, target, HERE
                done = at + 4


def scan_rela_dyn(part: Part, symbols: int, relative: tuple[int, int]) -> Iterator[Reference]:
    for at, (offset, info, addend) in part.records(RELA):
        yield at, QUAD, offset, ZERO
        if info > 0xFFFFFFFF:
            yield at + 12, INDEX, symbols + 24 * (info >> 32), symbols
        if info & 0xFFFFFFFF in relative:
            yield at + 16, QUAD, addend, ZERO


def scan_rela_rel(
    part: Part, section: int, symbols: int, known: dict[int, int]
) -> Iterator[Reference]:
    """``known`` has the addresses of section symbols."""
    for at, (offset, info, addend) in part.records(RELA):
        yield at, QUAD, section + offset, section
        symbol = info >> 32
        yield at + 12, INDEX, symbols + 24 * symbol, symbols
        base = known.get(symbol)
        if base is not None:
            if info & 0xFFFFFFFF in (R_PC32, R_PLT32) and addend < 0xFFFFFFFF:
                addend += 4
            yield at + 16, QUAD, base + addend, base


def scan_symbols(part: Part, strings: int, headers: int, file: ElfFile) -> Iterator[Reference]:
    for at, (name, info, _, section, value, length) in part.records(SYMBOL):
        if name:
            yield at, WORD, strings + name, strings
        if 0 < section < len(file.sections):
            yield at + 6, SECTION, headers + 64 * section, headers
            if info & 15 != STT_TLS:
                base = file.sections[section].address if file.relocatable else 0
                yield at + 8, QUAD, base + value, base if file.relocatable else ZERO
                if length:
                    yield at + 16, QUAD, base + value + length, base + value


def scan_plt(part: Part, code: Scanner, relocations: int) -> Iterator[Reference]:
    """Find entries of 16 bytes: jmp *slot(%rip); push $number; jmp first entry."""
    yield from code(part)
    for at, (push, number) in part.records(_PLT_ENTRY):
        if push == 0x68 and number >= 0:
            yield at + 7, INDEX, relocations + 24 * number, relocations


def scan_eh_frame_hdr(part: Part, address: int) -> Iterator[Reference]:
    if part.start + part.low == part.first and part.high - part.low >= 12:
        at = part.low + 4
        yield at, WORD, address + 4 + I32.unpack_from(part.piece, at)[0], HERE
    for at, (code, entry) in part.records(_PAIR, skip=12):
        yield at, WORD, address + code, address
        yield at + 4, WORD, address + entry, address


def scan_eh_frame(part: Part, entries: array[int], bias: int) -> Iterator[Reference]:
    index = bisect_left(entries, part.start + part.low)
    stop = bisect_left(entries, part.start + part.high - 15)
    for entry in entries[index:stop]:
        at = entry - part.start
        back, code, length = _FDE.unpack_from(part.piece, at + 4)
        yield at + 4, BACK, entry + bias + 4 - back, HERE
        code += entry + bias + 8
        yield at + 8, WORD, code, HERE
        yield at + 12, WORD, code + length, code


# The kernel's tables of addresses that are relative to themselves.
_SITES = struct.Struct("<i")
KERNEL_TABLES = {
    b"__ksymtab": struct.Struct("<iii"),
    b"__ksymtab_gpl": struct.Struct("<iii"),
    b"__ex_table": struct.Struct("<ii4x"),
    b"__bug_table": struct.Struct("<ii4x"),
    b".altinstructions": struct.Struct("<ii6x"),
    b".orc_unwind_ip": _SITES,
    b".retpoline_sites": _SITES,
    b".return_sites": _SITES,
    b".call_sites": _SITES,
    b".ibt_endbr_seal": _SITES,
    b".smp_locks": _SITES,
}


def scan_table(
    part: Part, fields: struct.Struct, bias: int, first: int, last: int
) -> Iterator[Reference]:
    for record, values in part.records(fields):
        for at, value in enumerate(values):
            at = record + 4 * at
            target = at + part.start + bias + value
            if first <= target < last:
                yield at, WORD, target, HERE


def scan_words(part: Part, form: int, first: int, last: int, shift: int = 0) -> Iterator[Reference]:
    """Find words from ``first`` to ``last - 1``. ``shift`` is added to get their target."""
    for at, (value,) in part.records(FORMS[form][0]):
        if first <= value < last:
            yield at, form, value + shift, ZERO


# mov $address, register: kernel addresses fit in 32 bits with sign.
_ABSOLUTE = re.compile(
    rb"\xc7[\xc0-\xc7]|[\x80-\x8f][\x04\x0c\x14\x1c\x24\x2c\x34\x3c].|\x3d", re.DOTALL
)


def scan_absolute(part: Part, code: Scanner, first: int, last: int) -> Iterator[Reference]:
    yield from code(part)
    done = part.low
    for match in _ABSOLUTE.finditer(part.piece, part.low, part.high - 4):
        at = match.end()
        if match.start() >= done:
            (value,) = U32.unpack_from(part.piece, at)
            if first <= value < last:
                yield at, WORD, value, ZERO
                done = at + 4


def scan_jump_tables(part: Part, bias: int, first: int, last: int) -> Iterator[Reference]:
    """Find jump tables in position-independent code, whose words are relative to the table's start.

    A table is recognized by its words: they are consecutive and point to code.
    """
    # A table at the start of a part keeps the base -1, which is HERE. This is part of the format.
    table = previous = -1
    for number, (at, (value,)) in enumerate(part.records(I32)):
        place = at + part.start + bias
        if value and first <= place + value < last:
            if number != previous + 1:
                table = place
            previous = number
            yield at, WORD, table + value, table


def scan_headers(part: Part, strings: int, relocatable: bool) -> Iterator[Reference]:
    # Headers are counted from the start of the part.
    skip = part.start + part.low - part.first
    for at, (name, _, _, address, offset, size, *_) in part.records(SECTION_HEADER, skip):
        yield at, WORD, strings + name, strings
        place = address
        if relocatable:
            place = offset
        elif address:
            place = address - KERNEL if address >= KERNEL else address
            yield at + 16, QUAD, place, ZERO
        else:
            place = offset + UNLOADED
        yield at + 24, QUAD, place, ZERO
        yield at + 32, QUAD, place + size, place
