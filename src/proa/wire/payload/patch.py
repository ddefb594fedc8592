"""Apply the patch of a file: make the new content from the old one, on the machine.

A patch works like bsdiff's (Colin Percival, "Naive differences of executable code", 2003): it
copies parts of the old file, corrects them with a difference, and adds new bytes between them. For
ELF files there is a further step, as in Courgette and Zucchini: most bytes that differ between two
builds are *references*, such as branch displacements, relocation records, symbol values and unwind
tables, which changed because their targets have moved. The copies show where each part of the old
file has moved. The decoder finds the references in the old file, updates them accordingly, and
corrects only the remaining differences. It never reads from the new file.

A damaged patch leads to a :class:`PatchError` or to wrong bytes, which the caller detects by their
hash, but never to another exception, an endless loop or unlimited memory.

``docs/reference/payload-format.md`` specifies the control stream. The difference stream has the
bytes of all runs, which are added modulo 256. The extra stream has the new bytes. Both continue
from one file to the next.
"""

from __future__ import annotations

import heapq
import itertools
import re
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from proa.wire.payload.bytecode import PayloadError

# The kinds of patches: the first number of the control stream.
PLAIN = 0
ELF = 1

# Copies are processed in pieces of this size, in bytes. This is part of the format: references
# across two pieces are not predicted.
PIECE = 1 << 16

MAX_FILE = 1 << 40
MAX_COPIES = 1 << 22
MAX_SECTIONS = 4096
MAX_SEGMENTS = 64
MAX_BTF = 8 << 20

# The address of bytes that are not loaded is their file offset plus this.
UNLOADED = 1 << 60

Reader = Callable[[int, int], bytes]
Stream = Callable[[int], bytes]


class PatchError(PayloadError):
    """The patch is damaged, or does not fit the old file."""


class Numbers:
    """Read unsigned LEB128 numbers below 2**63 from ``data[at:end]``."""

    def __init__(self, data: bytes, at: int, end: int) -> None:
        if not 0 <= at <= end <= len(data):
            raise PatchError("a column of the control stream lies outside it")
        self._data, self.at, self._end = data, at, end

    def next(self) -> int:
        data, at = self._data, self.at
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
        found = _numbers_up_to(most)
        for _ in range(count):
            value = self.next()
            if value > most:
                raise PatchError("a copy is longer than the file")
            found.append(value)
        return found

    def each(self) -> Iterator[int]:
        """Yield all remaining numbers."""
        # This is an inlined next(), because there are millions of numbers, mostly below 128.
        data, end = self._data, self._end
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
        low, high, change = array("Q"), array("Q"), array("q")
        for start, end, delta in steps:
            low.append(start)
            high.append(end)
            change.append(delta)
        kept_start, kept_end, kept_delta = array("Q"), array("Q"), array("q")
        for index in _in_order(low):
            start, end = low[index], high[index]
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
        self.starts, self.deltas = starts, deltas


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
        found = fields.iter_unpack(memoryview(self.piece)[at:end])
        return zip(range(at, end, fields.size), found, strict=True)


Scanner = Callable[[Part], Iterator[Reference]]


@dataclass(frozen=True)
class Region:
    """A range of an ELF file (file offsets) with references of one kind."""

    start: int
    end: int
    scan: Scanner


class Layout:
    """The regions of an ELF file with references."""

    def __init__(
        self, segments: Segments, regions: Iterable[Region], sections: Sequence[Section] = ()
    ) -> None:
        self.segments = segments
        self.sections = tuple(sections)
        kept: list[Region] = []
        for region in sorted(regions, key=lambda region: region.start):
            if region.start < region.end and (not kept or region.start >= kept[-1].end):
                kept.append(region)
        self.regions = tuple(kept)
        self._starts = [region.start for region in kept]

    def references(self, start: int, piece: bytes) -> Iterator[Reference]:
        """Yield the references in ``piece``, the content of the file from ``start`` on."""
        end = start + len(piece)
        for index in range(max(bisect_right(self._starts, start) - 1, 0), len(self.regions)):
            region = self.regions[index]
            if region.start >= end:
                break
            low, high = max(start, region.start) - start, min(end, region.end) - start
            if low < high:
                yield from region.scan(Part(piece, start, low, high, region.start))


# --- reading the old file's headers -------------------------------------------------------------

_HEADER = struct.Struct("<16sHHIQQQIHHHHHH")
_PROGRAM = struct.Struct("<IIQQQQQQ")
_SECTION = struct.Struct("<IIQQQQIIQQ")
_RELA = struct.Struct("<QQq")
_SYMBOL = struct.Struct("<IBBHQQ")
_PAIR = struct.Struct("<ii")
_PLT_ENTRY = struct.Struct("<6xBi5x")
_FDE = struct.Struct("<IiI")
_I32 = struct.Struct("<i")
_U32 = struct.Struct("<I")

_ET_REL, _ET_EXEC, _ET_DYN = 1, 2, 3
_EM_X86_64 = 62
_PT_LOAD = 1
_SHT_PROGBITS, _SHT_SYMTAB, _SHT_RELA, _SHT_NOBITS, _SHT_DYNSYM = 1, 2, 4, 8, 11
_SHF_WRITE, _SHF_ALLOC, _SHF_EXECINSTR = 1, 2, 4
_STT_SECTION, _STT_TLS = 3, 6
_R_RELATIVE, _R_IRELATIVE = 8, 37
_R_PC32, _R_PLT32 = 2, 4

# Addresses of sections without content in a relocatable file.
_NO_CONTENT = 1 << 48

# Kernel addresses are relative to this, so that all addresses are small.
_KERNEL = 0xFFFFFFFF00000000

# Addresses for references in the BTF of a kernel module: types, strings of the kernel, and one
# address for the change in size of the kernel's strings.
BTF_TYPES = 1 << 52
BTF_STRINGS = 1 << 53
BTF_OWN = 1 << 54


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
class _File:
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

    @property
    def relocatable(self) -> bool:
        return self.kind == _ET_REL


def read_layout(old: Reader, size: int, btf_strings: int | None = None) -> Layout:
    """Find the references of an x86-64 ELF file by its headers.

    ``btf_strings`` is the size of the kernel's BTF strings. In a module's BTF, larger string
    offsets are those of the module. For the kernel itself, it is 0. If it is None, BTF is ignored.

    Raises :class:`PatchError` for other files, and if the headers do not fit the size.
    """
    file = _read_headers(old, size)
    return Layout(file.segments, _regions(old, file, btf_strings), file.sections)


def _read_headers(old: Reader, size: int) -> _File:
    if size < _HEADER.size:
        raise PatchError("the old file is too short for an ELF file")
    (ident, kind, machine, _, _, phoff, shoff, _, _, phentsize, phnum, shentsize, shnum, names) = (
        _HEADER.unpack(_read(old, 0, _HEADER.size, size))
    )
    if ident[:6] != b"\x7fELF\x02\x01" or machine != _EM_X86_64:
        raise PatchError("the old file is not an ELF file of x86-64")
    if phnum > MAX_SEGMENTS or shnum > MAX_SECTIONS:
        raise PatchError("the old file has too many sections")
    if (phnum and phentsize != _PROGRAM.size) or (shnum and shentsize != _SECTION.size):
        raise PatchError("the old file has headers of an unexpected size")
    relocatable = kind == _ET_REL
    kernel = False
    loads = []
    for entry in _PROGRAM.iter_unpack(_read(old, phoff, phnum * _PROGRAM.size, size)):
        p_type, _, offset, address, _, in_file, _, _ = entry
        if p_type == _PT_LOAD and in_file:
            kernel |= kind == _ET_EXEC and address >= _KERNEL
            address -= _KERNEL if address >= _KERNEL else 0
            if offset + in_file > size or address >= _NO_CONTENT:
                raise PatchError("a segment of the old file lies outside it")
            loads.append((offset, in_file, address - offset))
    segments = Segments(() if relocatable else tuple(loads), 0 if relocatable else UNLOADED)
    raw = list(_SECTION.iter_unpack(_read(old, shoff, shnum * _SECTION.size, size)))
    sections = []
    for index, (name, s_type, flags, address, offset, s_size, link, info, _, entry) in enumerate(
        raw
    ):
        address -= _KERNEL if address >= _KERNEL else 0
        text = b""
        if s_type == _SHT_NOBITS:
            if relocatable:
                address = _NO_CONTENT + (index << 32)
        elif offset + s_size > size:
            raise PatchError("a section of the old file lies outside it")
        elif relocatable or not flags & _SHF_ALLOC:
            address = offset + segments.unloaded
        if address >= UNLOADED << 1:
            raise PatchError("a section of the old file has an invalid address")
        if names < len(raw) and s_type not in (0, _SHT_NOBITS):
            at = raw[names][4] + name
            text = _read(old, at, max(min(32, size - at), 0), size).split(b"\0")[0]
        sections.append(
            Section(index, text, s_type, flags, address, offset, s_size, link, info, entry)
        )
    return _File(size, kind, kernel, segments, tuple(sections), shoff, names)


def _read(old: Reader, offset: int, count: int, size: int) -> bytes:
    if count < 0 or offset < 0 or offset + count > size:
        raise PatchError("the old file's headers point outside it")
    data = old(offset, count) if count else b""
    if len(data) != count:
        raise PatchError("the old file is shorter than it should be")
    return data


def _regions(old: Reader, file: _File, btf_strings: int | None) -> Iterator[Region]:
    """Yield the regions of a file, according to the type and name of its sections."""
    sections, size = file.sections, file.size
    if not sections:
        return
    headers_end = file.headers + len(sections) * _SECTION.size
    string_base = sections[file.names].address if file.names < len(sections) else 0
    scan_headers = partial(_scan_headers, strings=string_base, relocatable=file.relocatable)
    yield Region(file.headers, headers_end, scan_headers)
    loaded = [s for s in sections if s.flags & _SHF_ALLOC and s.type != 0 and s.size]
    low = min((s.address for s in loaded if s.address), default=0)
    high = max((s.address + s.size for s in loaded if s.address < _NO_CONTENT), default=0)
    if file.kernel:
        # After the section headers come the addresses to relocate (vmlinux.relocs).
        yield Region(headers_end, size, partial(_scan_words, form=WORD, first=low, last=high))
    code = [s for s in loaded if s.flags & _SHF_EXECINSTR]
    symbols: dict[int, dict[int, int]] = {}
    for section in sections:
        scan: Scanner | None = None
        if section.type in (0, _SHT_NOBITS):
            continue
        link = sections[section.link] if section.link < len(sections) else sections[0]
        bias = section.address - section.offset
        if section.type == _SHT_RELA and section.entry == _RELA.size:
            if not file.relocatable:
                scan = partial(_scan_rela_dyn, symbols=link.address)
            elif section.info < len(sections):
                target = sections[section.info].address
                if link.index not in symbols:
                    symbols[link.index] = _section_symbols(old, link, sections, size)
                known = symbols[link.index]
                scan = partial(_scan_rela_rel, section=target, symbols=link.address, known=known)
        elif section.type in (_SHT_SYMTAB, _SHT_DYNSYM) and section.entry == _SYMBOL.size:
            headers = file.headers + file.segments.bias(file.headers)
            scan = partial(_scan_symbols, strings=link.address, headers=headers, file=file)
        elif section.name == b".eh_frame_hdr":
            scan = partial(_scan_eh_frame_hdr, address=section.address)
        elif section.name == b".eh_frame":
            entries = _eh_frame_entries(old, section, size)
            scan = partial(_scan_eh_frame, entries=entries, bias=bias)
        elif section.name == b".BTF":
            if btf_strings is not None:
                data = _read(old, section.offset, min(section.size, MAX_BTF), size)
                yield btf_region(data, section.offset, section.address, btf_strings)
        elif file.kernel and section.name in _KERNEL_TABLES:
            fields = _KERNEL_TABLES[section.name]
            scan = partial(_scan_table, fields=fields, bias=bias, first=low, last=high)
        elif section.name == b".BTF_ids" and btf_strings is not None:
            scan = partial(_scan_words, form=WORD, first=1, last=1 << 24, shift=BTF_TYPES)
        elif section.type == _SHT_PROGBITS and section.flags & _SHF_EXECINSTR:
            first, last = section.address, section.address + section.size
            if not file.relocatable:
                first, last = low, high
            scan = partial(_scan_x86, bias=bias, first=first, last=last)
            if section.name == b".plt":
                table = next((s.address for s in sections if s.name == b".rela.plt"), 0)
                scan = partial(_scan_plt, code=scan, relocations=table)
            elif file.kernel:
                scan = partial(_scan_absolute, code=scan, first=low, last=high)
        elif file.relocatable or not section.flags & _SHF_ALLOC:
            continue
        elif section.flags & _SHF_WRITE or file.kind != _ET_DYN:
            base = _KERNEL if file.kernel else 0
            first, last = max(low + base, 1), high + base
            scan = partial(_scan_words, form=QUAD, first=first, last=last, shift=-base)
        elif section.name.startswith(b".rodata") and code:
            first, last = code[0].address, code[-1].address + code[-1].size
            scan = partial(_scan_jump_tables, bias=bias, first=first, last=last)
        if scan is not None:
            yield Region(section.offset, section.end, scan)


def _section_symbols(
    old: Reader, table: Section, sections: Sequence[Section], size: int
) -> dict[int, int]:
    """Return the addresses of section symbols, by symbol number."""
    found: dict[int, int] = {}
    if table.type != _SHT_SYMTAB or table.entry != _SYMBOL.size:
        return found
    # They are local symbols, which come first. Their number is sh_info.
    count = min(table.size // _SYMBOL.size, table.info, 2 * MAX_SECTIONS)
    data = _read(old, table.offset, count * _SYMBOL.size, size)
    for number, (_, info, _, section, _, _) in enumerate(_SYMBOL.iter_unpack(data)):
        if info & 15 == _STT_SECTION and section < len(sections):
            found[number] = sections[section].address
    return found


def _eh_frame_entries(old: Reader, section: Section, size: int) -> array[int]:
    """Return the file offsets of the FDEs in ``.eh_frame``."""
    found = array("Q")
    at, end = section.offset, section.end
    window, window_start = b"", 0
    while at + 12 <= end:
        if not window_start <= at <= window_start + len(window) - 8:
            window_start = at
            window = _read(old, at, min(PIECE, end - at), size)
        length, pointer = struct.unpack_from("<II", window, at - window_start)
        if not 4 <= length < 1 << 24:
            break
        if pointer and length >= 12:
            found.append(at)
        at += 4 + length
    return found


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
    records, fields = array("I"), array("I")
    kinds, is_type = bytearray(), bytearray()
    if len(data) < _BTF_HEADER.size:
        return Btf(0, 0, records, b"", fields, b"")
    magic, _, _, header, types, types_size, strings, strings_size = _BTF_HEADER.unpack_from(data)
    at = header + types
    end = min(at + types_size, len(data))
    if magic != 0xEB9F or header + strings + strings_size > len(data):
        return Btf(0, 0, records, b"", fields, b"")
    while at + 12 <= end:
        (info,) = _U32.unpack_from(data, at + 4)
        kind, count = info >> 24 & 31, info & 0xFFFF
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


# --- finding references -------------------------------------------------------------------------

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


def _scan_x86(part: Part, bias: int, first: int, last: int) -> Iterator[Reference]:
    piece, unpack = part.piece, _I32.unpack_from
    here = part.start + bias + 4
    done = part.low
    for match in _X86.finditer(piece, part.low, part.high - 4):
        at = match.end()
        if match.start() >= done:
            target = here + at + unpack(piece, at)[0]
            if first <= target < last:
                yield at, WORD, target, HERE
                done = at + 4


def _scan_rela_dyn(part: Part, symbols: int) -> Iterator[Reference]:
    for at, (offset, info, addend) in part.records(_RELA):
        yield at, QUAD, offset, ZERO
        if info > 0xFFFFFFFF:
            yield at + 12, INDEX, symbols + 24 * (info >> 32), symbols
        if info & 0xFFFFFFFF in (_R_RELATIVE, _R_IRELATIVE):
            yield at + 16, QUAD, addend, ZERO


def _scan_rela_rel(
    part: Part, section: int, symbols: int, known: dict[int, int]
) -> Iterator[Reference]:
    """``known`` has the addresses of section symbols."""
    for at, (offset, info, addend) in part.records(_RELA):
        yield at, QUAD, section + offset, section
        symbol = info >> 32
        yield at + 12, INDEX, symbols + 24 * symbol, symbols
        base = known.get(symbol)
        if base is not None:
            if info & 0xFFFFFFFF in (_R_PC32, _R_PLT32) and addend < 0xFFFFFFFF:
                addend += 4
            yield at + 16, QUAD, base + addend, base


def _scan_symbols(part: Part, strings: int, headers: int, file: _File) -> Iterator[Reference]:
    for at, (name, info, _, section, value, length) in part.records(_SYMBOL):
        if name:
            yield at, WORD, strings + name, strings
        if 0 < section < len(file.sections):
            yield at + 6, SECTION, headers + 64 * section, headers
            if info & 15 != _STT_TLS:
                base = file.sections[section].address if file.relocatable else 0
                yield at + 8, QUAD, base + value, base if file.relocatable else ZERO
                if length:
                    yield at + 16, QUAD, base + value + length, base + value


def _scan_plt(part: Part, code: Scanner, relocations: int) -> Iterator[Reference]:
    """Find entries of 16 bytes: jmp *slot(%rip); push $number; jmp first entry."""
    yield from code(part)
    for at, (push, number) in part.records(_PLT_ENTRY):
        if push == 0x68 and number >= 0:
            yield at + 7, INDEX, relocations + 24 * number, relocations


def _scan_eh_frame_hdr(part: Part, address: int) -> Iterator[Reference]:
    if part.start + part.low == part.first and part.high - part.low >= 12:
        at = part.low + 4
        yield at, WORD, address + 4 + _I32.unpack_from(part.piece, at)[0], HERE
    for at, (code, entry) in part.records(_PAIR, skip=12):
        yield at, WORD, address + code, address
        yield at + 4, WORD, address + entry, address


def _scan_eh_frame(part: Part, entries: array[int], bias: int) -> Iterator[Reference]:
    index = bisect_left(entries, part.start + part.low)
    stop = bisect_left(entries, part.start + part.high - 15)
    for entry in entries[index:stop]:
        at = entry - part.start
        back, code, length = _FDE.unpack_from(part.piece, at + 4)
        yield at + 4, BACK, entry + bias + 4 - back, HERE
        code += entry + bias + 8
        yield at + 8, WORD, code, HERE
        yield at + 12, WORD, code + length, code


def _scan_btf(part: Part, btf: Btf, address: int, kernel_strings: int) -> Iterator[Reference]:
    first = part.start - part.first
    low = bisect_left(btf.fields, max(first + part.low, 0))
    high = bisect_left(btf.fields, max(first + part.high - 3, 0))
    for index in range(low, high):
        at = btf.fields[index] - first
        (value,) = _U32.unpack_from(part.piece, at)
        if not value:
            continue
        if btf.is_type[index]:
            yield at, WORD, BTF_TYPES + value, ZERO
        elif value < kernel_strings:
            yield at, WORD, BTF_STRINGS + value, ZERO
        else:
            yield at, WORD, address + btf.strings + value - kernel_strings, BTF_OWN


# The kernel's tables of addresses that are relative to themselves.
_SITES = struct.Struct("<i")
_KERNEL_TABLES = {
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


def _scan_table(
    part: Part, fields: struct.Struct, bias: int, first: int, last: int
) -> Iterator[Reference]:
    for record, values in part.records(fields):
        for at, value in enumerate(values):
            at = record + 4 * at
            target = at + part.start + bias + value
            if first <= target < last:
                yield at, WORD, target, HERE


def _scan_words(
    part: Part, form: int, first: int, last: int, shift: int = 0
) -> Iterator[Reference]:
    """Find words from ``first`` to ``last - 1``. ``shift`` is added to get their target."""
    for at, (value,) in part.records(FORMS[form][0]):
        if first <= value < last:
            yield at, form, value + shift, ZERO


# mov $address, register: kernel addresses fit in 32 bits with sign.
_ABSOLUTE = re.compile(
    rb"\xc7[\xc0-\xc7]|[\x80-\x8f][\x04\x0c\x14\x1c\x24\x2c\x34\x3c].|\x3d", re.DOTALL
)


def _scan_absolute(part: Part, code: Scanner, first: int, last: int) -> Iterator[Reference]:
    yield from code(part)
    done = part.low
    for match in _ABSOLUTE.finditer(part.piece, part.low, part.high - 4):
        at = match.end()
        if match.start() >= done:
            (value,) = _U32.unpack_from(part.piece, at)
            if first <= value < last:
                yield at, WORD, value, ZERO
                done = at + 4


def _scan_jump_tables(part: Part, bias: int, first: int, last: int) -> Iterator[Reference]:
    """Find jump tables in position-independent code, whose words are relative to the table's start.

    A table is recognized by its words: they are consecutive and point to code.
    """
    # A table at the start of a part keeps the base -1, which is HERE. This is part of the format.
    table = previous = -1
    for number, (at, (value,)) in enumerate(part.records(_I32)):
        place = at + part.start + bias
        if value and first <= place + value < last:
            if number != previous + 1:
                table = place
            previous = number
            yield at, WORD, table + value, table


def _scan_headers(part: Part, strings: int, relocatable: bool) -> Iterator[Reference]:
    # Headers are counted from the start of the part.
    skip = part.start + part.low - part.first
    for at, (name, _, _, address, offset, size, *_) in part.records(_SECTION, skip):
        yield at, WORD, strings + name, strings
        place = address
        if relocatable:
            place = offset
        elif address:
            place = address - _KERNEL if address >= _KERNEL else address
            yield at + 16, QUAD, place, ZERO
        else:
            place = offset + UNLOADED
        yield at + 24, QUAD, place, ZERO
        yield at + 32, QUAD, place + size, place


# --- predicting ---------------------------------------------------------------------------------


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


def predict(
    layout: Layout, addresses: AddressMap, start: int, piece: bytes, shift: int
) -> bytes | bytearray:
    """Return the old bytes ``piece`` with updated references.

    ``start`` is the offset of the piece in the old file, and ``shift`` the change of its own
    address.
    """
    starts, deltas = addresses.starts, addresses.deltas
    out: bytearray | None = None
    for at, form, target, base in layout.references(start, piece):
        change = deltas[bisect_right(starts, target) - 1 if target > 0 else 0]
        if base == HERE:
            change -= shift
        elif base != ZERO:
            change -= deltas[bisect_right(starts, base) - 1]
        if change:
            code, width, sign, divisor, mask = FORMS[form]
            if divisor != 1:
                change, rest = divmod(change, divisor)
                if rest:
                    continue
            if out is None:
                out = bytearray(piece)
            value = (code.unpack_from(piece, at)[0] + sign * change) & mask
            out[at : at + width] = value.to_bytes(width, "little")
    return piece if out is None else out


# --- the control stream -------------------------------------------------------------------------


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
    kind, old_size, count = numbers.next(), numbers.next(), numbers.next()
    if kind not in (PLAIN, ELF):
        raise PatchError(f"kind {kind} of patch is not known")
    if not 0 <= new_size <= MAX_FILE or old_size > MAX_FILE:
        raise PatchError("a file is too large")
    if count > MAX_COPIES:
        raise PatchError("too many copies")
    segments = Segments()
    step_starts, step_ends, step_changes = array("Q"), array("Q"), array("q")
    btf_strings: int | None = None
    if kind == ELF:
        relocatable, loads = numbers.next(), numbers.next()
        if loads > MAX_SEGMENTS or relocatable > 1:
            raise PatchError("too many segments")
        places = []
        at = 0
        for _ in range(loads):
            at += numbers.next()
            size, bias = numbers.next(), numbers.signed()
            if at + size > MAX_FILE:
                raise PatchError("a segment is too large")
            places.append((at, size, bias))
        segments = Segments(tuple(places), 0 if relocatable else UNLOADED)
        # One more than the number, 0 for none.
        btf_strings, step_count = numbers.next() - 1, numbers.next()
        if btf_strings < 0:
            btf_strings = None
        if step_count > MAX_COPIES:
            raise PatchError("too many steps")
        at = 0
        for _ in range(step_count):
            at += numbers.next()
            size, delta = numbers.next(), numbers.signed()
            if at + size >= 1 << 61 or abs(delta) >= 1 << 61:
                raise PatchError("a step is too large")
            step_starts.append(at)
            step_ends.append(at + size)
            step_changes.append(delta)
    run_count, gap_bytes = numbers.next(), numbers.next()
    if run_count > len(control):
        raise PatchError("too many runs")
    length, extra = numbers.column(count, old_size), numbers.column(count, new_size)
    old, new = _numbers_up_to(old_size), _numbers_up_to(new_size)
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
            piece: bytes | bytearray = _read(old, at, min(PIECE, length - done), control.old_size)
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
        self._gaps, self._lengths = control.gaps.each(), control.runs.each()
        self.left = control.run_count
        self.gap, self._run = MAX_FILE, 0
        if self.left:
            self.gap, self._run = next(self._gaps), next(self._lengths)

    def within(self, size: int) -> list[tuple[int, int]]:
        """Return (offset, length) of each run, or part of one, in the next ``size`` bytes."""
        gaps, lengths, gap, run = self._gaps, self._lengths, self.gap, self._run
        found = []
        at = 0
        while at + gap < size:
            at += gap
            count = min(run, size - at)
            found.append((at, count))
            at += count
            run -= count
            gap = 0
            if not run:
                self.left -= 1
                if not self.left:
                    gap = MAX_FILE
                    break
                gap, run = next(gaps), next(lengths)
                if not run:
                    raise PatchError("a run is empty")
        self.gap, self._run = gap - (size - at), run
        return found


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
    first, second = int.from_bytes(out[at:end], "little"), int.from_bytes(data, "little")
    total = ((first & low) + (second & low)) ^ ((first ^ second) & ~low)
    out[at:end] = total.to_bytes(len(data), "little")
