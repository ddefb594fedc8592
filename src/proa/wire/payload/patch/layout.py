"""Choose a scanner for each section of the old file, and predict its new references."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from proa.wire.payload.patch import arm64_kernel
from proa.wire.payload.patch.addresses import AddressMap, Segments
from proa.wire.payload.patch.arm64 import relocate, scan_arm64
from proa.wire.payload.patch.base import MAX_BTF, Reader, read_old
from proa.wire.payload.patch.btf import BTF_TYPES, btf_region
from proa.wire.payload.patch.elf import (
    ET_DYN,
    KERNEL,
    NO_CONTENT,
    RELA,
    SECTION_HEADER,
    SHF_ALLOC,
    SHF_EXECINSTR,
    SHF_WRITE,
    SHT_DYNSYM,
    SHT_NOBITS,
    SHT_PROGBITS,
    SHT_RELA,
    SHT_SYMTAB,
    SYMBOL,
    ElfFile,
    Section,
    eh_frame_entries,
    is_arm64_elf,
    read_headers,
    section_symbols,
)
from proa.wire.payload.patch.references import (
    BRANCH,
    FORMS,
    HERE,
    QUAD,
    U32,
    WORD,
    ZERO,
    Part,
    Reference,
    Region,
    Scanner,
)
from proa.wire.payload.patch.scanners import (
    KERNEL_TABLES,
    scan_absolute,
    scan_eh_frame,
    scan_eh_frame_hdr,
    scan_headers,
    scan_jump_tables,
    scan_plt,
    scan_rela_dyn,
    scan_rela_rel,
    scan_symbols,
    scan_table,
    scan_words,
    scan_x86,
)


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
            low = max(start, region.start) - start
            high = min(end, region.end) - start
            if low < high:
                yield from region.scan(Part(piece, start, low, high, region.start))


def is_arm64(start: bytes) -> bool:
    """Return whether the patches of a file that starts so need a decoder that knows arm64."""
    return is_arm64_elf(start) or arm64_kernel.is_kernel(start)


def read_layout(old: Reader, size: int, btf_strings: int | None = None) -> Layout:
    """Find the references of an ELF file by its headers, or those of an arm64 kernel.

    ``btf_strings`` is the size of the kernel's BTF strings. In a module's BTF, larger string
    offsets are those of the module. For the kernel itself, it is 0. If it is None, BTF is ignored.

    Raises :class:`PatchError` for other files, and if the headers do not fit the size.
    """
    if arm64_kernel.is_kernel(read_old(old, 0, min(size, 64), size)):
        sections = arm64_kernel.guess_sections(old, size)
        regions = arm64_kernel.regions(old, size, sections, btf_strings)
        return Layout(Segments((), 0), regions, sections)
    file = read_headers(old, size)
    return Layout(file.segments, _regions(old, file, btf_strings), file.sections)


def _regions(old: Reader, file: ElfFile, btf_strings: int | None) -> Iterator[Region]:
    """Yield the regions of a file, according to the type and name of its sections."""
    sections = file.sections
    size = file.size
    if not sections:
        return
    headers_end = file.headers + len(sections) * SECTION_HEADER.size
    string_base = sections[file.names].address if file.names < len(sections) else 0
    headers_scanner = partial(scan_headers, strings=string_base, relocatable=file.relocatable)
    yield Region(file.headers, headers_end, headers_scanner)
    loaded = [s for s in sections if s.flags & SHF_ALLOC and s.type != 0 and s.size]
    low = min((s.address for s in loaded if s.address), default=0)
    high = max((s.address + s.size for s in loaded if s.address < NO_CONTENT), default=0)
    if file.kernel:
        # After the section headers come the addresses to relocate (vmlinux.relocs).
        yield Region(headers_end, size, partial(scan_words, form=WORD, first=low, last=high))
    code = [s for s in loaded if s.flags & SHF_EXECINSTR]
    symbols: dict[int, dict[int, int]] = {}
    for section in sections:
        scan: Scanner | None = None
        if section.type in (0, SHT_NOBITS):
            continue
        link = sections[section.link] if section.link < len(sections) else sections[0]
        bias = section.address - section.offset
        if section.type == SHT_RELA and section.entry == RELA.size:
            if not file.relocatable:
                scan = partial(scan_rela_dyn, symbols=link.address, relative=file.relative_types)
            elif section.info < len(sections):
                target = sections[section.info].address
                if link.index not in symbols:
                    symbols[link.index] = section_symbols(old, link, sections, size)
                symbol_table = symbols[link.index]
                scan = partial(
                    scan_rela_rel, section=target, symbols=link.address, known=symbol_table
                )
        elif section.type in (SHT_SYMTAB, SHT_DYNSYM) and section.entry == SYMBOL.size:
            headers = file.headers + file.segments.bias(file.headers)
            scan = partial(scan_symbols, strings=link.address, headers=headers, file=file)
        elif section.name == b".eh_frame_hdr":
            scan = partial(scan_eh_frame_hdr, address=section.address)
        elif section.name == b".eh_frame":
            entries = eh_frame_entries(old, section, size)
            scan = partial(scan_eh_frame, entries=entries, bias=bias)
        elif section.name == b".BTF":
            if btf_strings is not None:
                data = read_old(old, section.offset, min(section.size, MAX_BTF), size)
                yield btf_region(data, section.offset, section.address, btf_strings)
        elif file.kernel and section.name in KERNEL_TABLES:
            fields = KERNEL_TABLES[section.name]
            scan = partial(scan_table, fields=fields, bias=bias, first=low, last=high)
        elif section.name == b".BTF_ids" and btf_strings is not None:
            scan = partial(scan_words, form=WORD, first=1, last=1 << 24, shift=BTF_TYPES)
        elif section.type == SHT_PROGBITS and section.flags & SHF_EXECINSTR:
            scan = _code_scanner(file, section, low, high)
        elif file.relocatable or not section.flags & SHF_ALLOC:
            continue
        elif section.flags & SHF_WRITE or file.kind != ET_DYN:
            base = KERNEL if file.kernel else 0
            first = max(low + base, 1)
            last = high + base
            scan = partial(scan_words, form=QUAD, first=first, last=last, shift=-base)
        elif section.name.startswith(b".rodata") and code and not file.is_arm64:
            first = code[0].address
            last = code[-1].address + code[-1].size
            scan = partial(scan_jump_tables, bias=bias, first=first, last=last)
        if scan is not None:
            yield Region(section.offset, section.end, scan)


def _code_scanner(file: ElfFile, section: Section, low: int, high: int) -> Scanner:
    """Return the scanner for a section with code. The file is loaded from ``low`` to ``high``."""
    bias = section.address - section.offset
    first = low
    last = high
    if file.relocatable:
        first = section.address
        last = section.address + section.size
    if file.is_arm64:
        return partial(
            scan_arm64, bias=bias, first=first, last=last, is_linked=not file.relocatable
        )
    scan = partial(scan_x86, bias=bias, first=first, last=last)
    if section.name == b".plt":
        table = next((s.address for s in file.sections if s.name == b".rela.plt"), 0)
        return partial(scan_plt, code=scan, relocations=table)
    return partial(scan_absolute, code=scan, first=low, last=high) if file.kernel else scan


def predict(
    layout: Layout, addresses: AddressMap, start: int, piece: bytes, shift: int
) -> bytes | bytearray:
    """Return the old bytes ``piece`` with updated references.

    ``start`` is the offset of the piece in the old file, and ``shift`` the change of its own
    address.
    """
    starts = addresses.starts
    deltas = addresses.deltas
    out: bytearray | None = None
    new_address = start + layout.segments.bias(start) + shift
    for at, form, target, base in layout.references(start, piece):
        change = deltas[bisect_right(starts, target) - 1 if target > 0 else 0]
        if form >= BRANCH:
            if out is None:
                out = bytearray(piece)
            (word,) = U32.unpack_from(piece, at)
            U32.pack_into(out, at, relocate(word, form, target + change, new_address + at))
            continue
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
