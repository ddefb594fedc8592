"""Compress the kernel in Debian's vmlinuz again, so that small machines can do it too.

Debian's zstd frame needs 795 MB of memory to make. Ours needs 16 MB and is about 1.5 % larger, so
the code after the frame moves. This code is position independent: it is linked at address 0, and
the kernel's build allows no relocations in it. What has to change are the sizes in the headers, and
references from one side of the frame to the other:

- the start code before the frame (0x2cc bytes of assembly, arch/x86/boot/compressed/head_64.S)
  refers to the code after it. A disassembler finds these references;
- the code after the frame refers to three addresses before it: the two entry points, and the frame.

If anything is not as expected, :class:`KernelError` is raised and the release keeps Debian's bytes.
docs/decisions/0007-kernel-frame.md describes how this was tested.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import capstone
from capstone import x86

from proa.factory import atomic, cache, digest
from proa.factory.debian.sdk import Sdk
from proa.factory.image import frames
from proa.progress import Report
from proa.wire.payload import bzimage
from proa.wire.payload.bzimage import BzImageError, Payload

# Increase this when the same kernel gives other bytes.
_REVISION = 2

_PAGE = 4096
# Offset of the 64-bit entry point in the start code (boot.rst, "64-bit boot protocol").
_ENTRY_64 = 0x200
_DIRECTORY_CERTIFICATES = 4
_EXECUTABLE_32 = b"\x01\x08\x4c\x01"  # .compat's record: type 1, 8 bytes, I386
# Instructions can have an immediate operand of this size after a 32-bit offset.
_IMMEDIATES = (0, 1, 2, 4)


class KernelError(ValueError):
    """The kernel is not built as this module expects."""


@dataclass(frozen=True)
class _Pe:
    """Offsets in the file of the PE optional header and the section headers."""

    optional: int
    sections: tuple[int, ...]


def recompress(vmlinuz: Path, work: Path, tools: Sdk, caches: Path, report: Report) -> None:
    """Compress the kernel in the file ``vmlinuz`` again, or take the result from the cache.

    If this module does not know the kernel's format, the file stays unchanged.
    """
    inputs = [str(_REVISION), tools.key, digest.of_file(vmlinuz)]
    key = hashlib.sha256("\n".join(inputs).encode()).hexdigest()[:16]
    cached = caches / "kernels" / key
    if not cached.exists():
        try:
            recompressed = _recompressed(vmlinuz.read_bytes(), work, tools)
        except (KernelError, BzImageError) as error:
            report(f"keeping Debian's vmlinuz, so updates of it are large: {error}")
            return
        cached.parent.mkdir(parents=True, exist_ok=True)
        atomic.write(cached, recompressed)
    # Writing to the existing file keeps its mode.
    vmlinuz.write_bytes(cache.used(cached).read_bytes())


def _recompressed(image: bytes, work: Path, tools: Sdk) -> bytes:
    payload = bzimage.locate(image)
    (work / "kernel.old").write_bytes(image[payload.offset : payload.frame_end])
    script = "zstd -q -d -f --long=31 -o /work/kernel /work/kernel.old"
    tools.run(["bash", "-c", script], work=work)
    if (work / "kernel").stat().st_size != payload.unpacked_size:
        raise KernelError("the size of the uncompressed kernel is wrong")
    frames.encode(work / "kernel", work / "kernel.new", tools.library("libzstd.so.1"))
    # A damaged kernel does not boot, so unpack it once more and compare.
    script = "zstd -q -d -c --long=31 /work/kernel.new | cmp - /work/kernel"
    tools.run(["bash", "-o", "pipefail", "-c", script], work=work)
    return with_frame(image, (work / "kernel.new").read_bytes())


def with_frame(image: bytes, frame: bytes) -> bytes:
    """Return ``image`` with another zstd frame of the same kernel.

    Debian's signature is removed, because it would no longer be valid. Raises
    :class:`KernelError` or :class:`bzimage.BzImageError`.
    """
    payload = bzimage.locate(image)
    pe = _pe(image)
    end = _file_end(image, pe)
    missing = len(frame) + bzimage.SIZE_FIELD - payload.size
    shift = max(0, -(-missing // _PAGE) * _PAGE)
    size = len(frame) + bzimage.SIZE_FIELD
    head = bytearray(image[: payload.offset])
    tail = bytearray(image[payload.end : end])
    _headers(head, payload, pe, size, shift)
    _start_code(head, payload, pe, shift)
    _code_after(tail, payload, size, shift)
    room = payload.size + shift
    new = frame + struct.pack("<I", payload.unpacked_size)
    result = bytearray(head + new.ljust(room, b"\0") + tail)
    unsigned = bytearray(image[:end])
    _unsign(unsigned, pe)
    if _crc(unsigned) == 0:
        struct.pack_into("<I", result, len(result) - 4, _crc(result[:-4]))
    return bytes(result)


def _crc(data: bytes | bytearray) -> int:
    """Return the CRC-32 of boot.rst, "The image checksum": without the final inversion.

    Until Linux 6.15, a bzImage ends with its CRC, so that the CRC of the whole file is 0.
    """
    return zlib.crc32(data) ^ 0xFFFFFFFF


def _unsign(head: bytearray, pe: _Pe) -> None:
    """Remove the traces of the signature from the PE header."""
    struct.pack_into("<I", head, pe.optional + 64, 0)  # CheckSum: none
    struct.pack_into("<II", head, pe.optional + 112 + 8 * _DIRECTORY_CERTIFICATES, 0, 0)


def _pe(image: bytes) -> _Pe:
    if image[:2] != b"MZ":
        raise KernelError("no EFI stub")
    (start,) = struct.unpack_from("<I", image, 0x3C)
    if image[start : start + 4] != b"PE\0\0":
        raise KernelError("no PE header")
    count, optional = struct.unpack_from("<6xH12xH", image, start)
    if struct.unpack_from("<H", image, start + 24)[0] != 0x20B or count != 4:
        raise KernelError("unknown format of the EFI stub")
    table = start + 24 + optional
    return _Pe(start + 24, tuple(table + 40 * number for number in range(count)))


def _file_end(image: bytes, pe: _Pe) -> int:
    """Return the size of the file without its signature."""
    where, size = struct.unpack_from("<II", image, pe.optional + 112 + 8 * _DIRECTORY_CERTIFICATES)
    end = where or len(image)
    if end + size != len(image):
        raise KernelError("the signature is not at the end of the file")
    return end


def _add(data: bytearray, offset: int, shift: int) -> None:
    (value,) = struct.unpack_from("<I", data, offset)
    struct.pack_into("<I", data, offset, value + shift)


def _image_size(head: bytes | bytearray, payload: Payload, pe: _Pe) -> int:
    """Return the size of the image in memory, without the setup code."""
    size: int = struct.unpack_from("<I", head, pe.optional + 56)[0]
    return size - payload.setup_size


def _headers(head: bytearray, payload: Payload, pe: _Pe, size: int, shift: int) -> None:
    """Update the setup header and the PE header."""
    old_init = _init_size(payload, payload.size, _image_size(head, payload, pe))
    (init,) = struct.unpack_from("<I", head, 0x260)
    if old_init > init:
        raise KernelError("unexpected memory size in the header")
    new_init = _init_size(payload, size, _image_size(head, payload, pe) + shift)
    struct.pack_into("<I", head, 0x24C, size)
    struct.pack_into("<I", head, 0x260, max(init, new_init))
    _add(head, 0x1F4, shift // 16)  # syssize
    _add(head, 0x264, shift)  # handover_offset
    _add(head, 0x268, shift)  # kernel_info_offset

    _add(head, pe.optional + 4, shift)  # SizeOfCode
    _add(head, pe.optional + 16, shift)  # AddressOfEntryPoint
    _add(head, pe.optional + 56, shift)  # SizeOfImage
    _unsign(head, pe)
    names = [bytes(head[at : at + 8]).rstrip(b"\0") for at in pe.sections]
    if names != [b".setup", b".compat", b".text", b".data"]:
        raise KernelError("unknown sections in the EFI stub")
    _, compat, text, data = pe.sections
    for offset in (8, 16):  # VirtualSize, SizeOfRawData
        _add(head, text + offset, shift)
    for offset in (12, 20):  # VirtualAddress, PointerToRawData
        _add(head, data + offset, shift)
    (record,) = struct.unpack_from("<I", head, compat + 20)
    if bytes(head[record : record + 4]) != _EXECUTABLE_32:
        raise KernelError("cannot find the 32-bit EFI entry point")
    _add(head, record + 4, shift)


def _init_size(payload: Payload, size: int, image_size: int) -> int:
    """Return the memory for decompression (arch/x86/boot/header.S, ZO_INIT_SIZE, for zstd).

    The kernel is decompressed in place: the compressed kernel is at the end of this memory.
    """
    extra = (payload.unpacked_size >> 8) + 131072
    offset = payload.unpacked_size + extra - size
    return image_size + -(-offset // _PAGE) * _PAGE


def _start_code(head: bytearray, payload: Payload, pe: _Pe, shift: int) -> None:
    """Update the references from the code before the frame to the code after it.

    ``head`` already has the new headers, so the image's old size is the new one minus ``shift``.
    """
    start = payload.setup_size
    low = payload.end - payload.setup_size
    high = _image_size(head, payload, pe) - shift
    (preferred,) = struct.unpack_from("<Q", head, 0x258)
    if not 4 << 20 < low < high < preferred:
        raise KernelError("unexpected image size")
    code = bytes(head[start:])
    references = [
        *_operands(code[:_ENTRY_64], 0, capstone.CS_MODE_32, low, high),
        *_operands(code[_ENTRY_64:], _ENTRY_64, capstone.CS_MODE_64, low, high),
    ]
    if not 20 <= len(references) <= 60:
        raise KernelError(f"the start code has {len(references)} references")
    for position in references:
        _add(head, start + position, shift)


def _operands(code: bytes, address: int, mode: int, low: int, high: int) -> Iterator[int]:
    """Yield the positions of operands that refer to an address from ``low`` to ``high``.

    These are targets of calls and jumps, RIP-relative operands, and offsets from the address of the
    start code, which is in a register.
    """
    decoder = capstone.Cs(capstone.CS_ARCH_X86, mode)
    decoder.detail = True
    decoder.skipdata = True
    for instruction in decoder.disasm(code, address):
        if instruction.id == 0:
            continue
        for operand in instruction.operands:
            if operand.type == x86.X86_OP_IMM:
                value = operand.imm
                size = instruction.imm_size
                at = instruction.imm_offset
            elif operand.type == x86.X86_OP_MEM:
                relative = operand.mem.base == x86.X86_REG_RIP
                next_address = instruction.address + instruction.size
                value = operand.mem.disp + (next_address if relative else 0)
                size = instruction.disp_size
                at = instruction.disp_offset
            else:
                continue
            if low <= value <= high:
                if size != 4:
                    raise KernelError(f"unknown kind of reference in the start code: {instruction}")
                yield instruction.address + at


def _code_after(tail: bytearray, payload: Payload, size: int, shift: int) -> None:
    """Update the references from the code after the frame to the code before it, and the size."""
    base = payload.end - payload.setup_size
    targets = {0, _ENTRY_64, payload.offset - payload.setup_size}
    code = bytes(tail)
    references: list[int] = []
    frames = 0
    for position in range(len(code) - 3):
        (distance,) = struct.unpack_from("<i", code, position)
        if distance >= 0 or distance < -base - len(code):
            continue
        for immediate in _IMMEDIATES:
            target = base + position + 4 + immediate + distance
            if target in targets:
                references.append(position)
                frames += target == payload.offset - payload.setup_size
    if not frames or len(references) > 12:
        raise KernelError(
            f"the decompressor has {len(references)} references, {frames} to the frame"
        )
    for position in references:
        (distance,) = struct.unpack_from("<i", tail, position)
        struct.pack_into("<i", tail, position, distance - shift)
    sizes = struct.pack("<II", payload.size, payload.unpacked_size)
    if code.count(sizes) != 1:
        raise KernelError("cannot find the size of the frame in the decompressor")
    struct.pack_into("<I", tail, code.index(sizes), size)
