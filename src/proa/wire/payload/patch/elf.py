"""Read the headers of an ELF file for x86-64 or arm64."""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence
from dataclasses import dataclass

from proa.wire.payload.patch.addresses import UNLOADED, Segments
from proa.wire.payload.patch.base import (
    MAX_SECTIONS,
    MAX_SEGMENTS,
    PIECE,
    PatchError,
    Reader,
    read_old,
)

_HEADER = struct.Struct("<16sHHIQQQIHHHHHH")
_PROGRAM = struct.Struct("<IIQQQQQQ")
SECTION_HEADER = struct.Struct("<IIQQQQIIQQ")
RELA = struct.Struct("<QQq")
SYMBOL = struct.Struct("<IBBHQQ")

ET_REL = 1
ET_EXEC = 2
ET_DYN = 3
_EM_X86_64 = 62
_EM_AARCH64 = 183
_PT_LOAD = 1
SHT_PROGBITS = 1
SHT_SYMTAB = 2
SHT_RELA = 4
SHT_NOBITS = 8
SHT_DYNSYM = 11
SHF_WRITE = 1
SHF_ALLOC = 2
SHF_EXECINSTR = 4
STT_SECTION = 3
STT_TLS = 6
# The types RELATIVE and IRELATIVE.
_RELATIVE_X86_64 = (8, 37)
_RELATIVE_AARCH64 = (1027, 1032)
R_PC32 = 2
R_PLT32 = 4

# Addresses of sections without content in a relocatable file.
NO_CONTENT = 1 << 48

# Kernel addresses are relative to this, so that all addresses are small.
KERNEL = 0xFFFFFFFF00000000


@dataclass(frozen=True)
class Section:
    """A section header. ``address`` is in the same address space as in :class:`Segments`."""

    index: int
    name: bytes
    type: int
    flags: int
    address: int
    offset: int
    size: int
    link: int
    info: int
    entry: int

    @property
    def end(self) -> int:
        return self.offset + self.size


@dataclass(frozen=True)
class ElfFile:
    """The headers of an ELF file.

    ``headers`` is the offset of the section headers. ``kernel`` is whether the addresses are those
    of the kernel.
    """

    size: int
    kind: int
    kernel: bool
    segments: Segments
    sections: tuple[Section, ...]
    headers: int
    names: int
    is_arm64: bool

    @property
    def relative_types(self) -> tuple[int, int]:
        """The types of relocations whose addend is an address."""
        return _RELATIVE_AARCH64 if self.is_arm64 else _RELATIVE_X86_64

    @property
    def relocatable(self) -> bool:
        return self.kind == ET_REL


def is_arm64_elf(start: bytes) -> bool:
    return start[:4] == b"\x7fELF" and int.from_bytes(start[18:20], "little") == _EM_AARCH64


def read_headers(old: Reader, size: int) -> ElfFile:
    if size < _HEADER.size:
        raise PatchError("the old file is too short for an ELF file")
    (ident, kind, machine, _, _, phoff, shoff, _, _, phentsize, phnum, shentsize, shnum, names) = (
        _HEADER.unpack(read_old(old, 0, _HEADER.size, size))
    )
    if ident[:6] != b"\x7fELF\x02\x01" or machine not in (_EM_X86_64, _EM_AARCH64):
        raise PatchError("the old file is not an ELF file of x86-64 or arm64")
    if phnum > MAX_SEGMENTS or shnum > MAX_SECTIONS:
        raise PatchError("the old file has too many sections")
    if (phnum and phentsize != _PROGRAM.size) or (shnum and shentsize != SECTION_HEADER.size):
        raise PatchError("the old file has headers of an unexpected size")
    relocatable = kind == ET_REL
    kernel = False
    loads = []
    for entry in _PROGRAM.iter_unpack(read_old(old, phoff, phnum * _PROGRAM.size, size)):
        p_type, _, offset, address, _, in_file, _, _ = entry
        if p_type == _PT_LOAD and in_file:
            kernel |= kind == ET_EXEC and address >= KERNEL
            address -= KERNEL if address >= KERNEL else 0
            if offset + in_file > size or address >= NO_CONTENT:
                raise PatchError("a segment of the old file lies outside it")
            loads.append((offset, in_file, address - offset))
    segments = Segments(() if relocatable else tuple(loads), 0 if relocatable else UNLOADED)
    raw = list(SECTION_HEADER.iter_unpack(read_old(old, shoff, shnum * SECTION_HEADER.size, size)))
    sections = []
    for index, (name, s_type, flags, address, offset, s_size, link, info, _, entry) in enumerate(
        raw
    ):
        address -= KERNEL if address >= KERNEL else 0
        text = b""
        if s_type == SHT_NOBITS:
            if relocatable:
                address = NO_CONTENT + (index << 32)
        elif offset + s_size > size:
            raise PatchError("a section of the old file lies outside it")
        elif relocatable or not flags & SHF_ALLOC:
            address = offset + segments.unloaded
        if address >= UNLOADED << 1:
            raise PatchError("a section of the old file has an invalid address")
        if names < len(raw) and s_type not in (0, SHT_NOBITS):
            at = raw[names][4] + name
            text = read_old(old, at, max(min(32, size - at), 0), size).split(b"\0")[0]
        sections.append(
            Section(index, text, s_type, flags, address, offset, s_size, link, info, entry)
        )
    return ElfFile(
        size, kind, kernel, segments, tuple(sections), shoff, names, machine == _EM_AARCH64
    )


def section_symbols(
    old: Reader, table: Section, sections: Sequence[Section], size: int
) -> dict[int, int]:
    """Return the addresses of section symbols, by symbol number."""
    addresses: dict[int, int] = {}
    if table.type != SHT_SYMTAB or table.entry != SYMBOL.size:
        return addresses
    # They are local symbols, which come first. Their number is sh_info.
    count = min(table.size // SYMBOL.size, table.info, 2 * MAX_SECTIONS)
    data = read_old(old, table.offset, count * SYMBOL.size, size)
    for number, (_, info, _, section, _, _) in enumerate(SYMBOL.iter_unpack(data)):
        if info & 15 == STT_SECTION and section < len(sections):
            addresses[number] = sections[section].address
    return addresses


def eh_frame_entries(old: Reader, section: Section, size: int) -> array[int]:
    """Return the file offsets of the FDEs in ``.eh_frame``."""
    offsets = array("Q")
    at = section.offset
    end = section.end
    window = b""
    window_start = 0
    while at + 12 <= end:
        if not window_start <= at <= window_start + len(window) - 8:
            window_start = at
            window = read_old(old, at, min(PIECE, end - at), size)
        length, pointer = struct.unpack_from("<II", window, at - window_start)
        if not 4 <= length < 1 << 24:
            break
        if pointer and length >= 12:
            offsets.append(at)
        at += 4 + length
    return offsets
