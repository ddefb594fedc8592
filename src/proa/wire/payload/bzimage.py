"""Find the compressed kernel in a bzImage.

A bzImage consists of the boot sector and setup code, start code, the *payload* (the kernel as one
zstd frame, and its uncompressed size), and the code that decompresses it. Updates contain a delta
of the uncompressed kernel, and machines compress it again.

The formats are specified in the kernel's Documentation/arch/x86/boot.rst (setup header, fields
``setup_sects``, ``payload_offset`` and ``payload_length``, protocol 2.08) and in RFC 8878 (zstd).
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

_ZSTD_MAGIC = 0xFD2FB528
_OLDEST_PROTOCOL = 0x208
_SECTOR = 512
# The payload ends with the size of the uncompressed kernel.
SIZE_FIELD = 4
_MAX_BLOCKS = 1 << 20


class BzImageError(ValueError):
    """The file is not a bzImage with a zstd payload. The message says why."""


@dataclass(frozen=True)
class Payload:
    """Offsets and sizes in bytes of the payload, and of the zstd frame in it."""

    setup_size: int
    offset: int
    frame_size: int
    size: int
    unpacked_size: int

    @property
    def frame_end(self) -> int:
        """Offset of the first byte after the frame."""
        return self.offset + self.frame_size

    @property
    def end(self) -> int:
        """Offset of the first byte after the payload."""
        return self.offset + self.size


def locate(image: bytes | memoryview) -> Payload:
    """Find the payload of a bzImage. Raises :class:`BzImageError`."""
    if len(image) < 0x26C or bytes(image[0x1FE:0x200]) != b"\x55\xaa":
        raise BzImageError("no boot sector")
    if bytes(image[0x202:0x206]) != b"HdrS":
        raise BzImageError("no Linux setup header")
    (protocol,) = struct.unpack_from("<H", image, 0x206)
    if protocol < _OLDEST_PROTOCOL:
        raise BzImageError(f"boot protocol {protocol:#x} does not say where the payload is")
    setup_size = ((image[0x1F1] or 4) + 1) * _SECTOR
    start, size = struct.unpack_from("<II", image, 0x248)
    offset = setup_size + start
    if size <= SIZE_FIELD or offset + size > len(image):
        raise BzImageError("the payload is not inside the file")
    frame_size = _frame_size(image, offset, offset + size - SIZE_FIELD)
    (unpacked,) = struct.unpack_from("<I", image, offset + size - SIZE_FIELD)
    return Payload(setup_size, offset, frame_size, size, unpacked)


def _frame_size(image: bytes | memoryview, offset: int, end: int) -> int:
    """Return the size of the zstd frame at ``offset``, from its blocks (RFC 8878, 3.1.1)."""
    position = offset
    if end - position < 5 or struct.unpack_from("<I", image, position)[0] != _ZSTD_MAGIC:
        raise BzImageError("the payload is not a zstd frame")
    descriptor = image[position + 4]
    single = descriptor >> 5 & 1
    checksum = descriptor >> 2 & 1
    dictionary = descriptor & 3
    content = (single, 2, 4, 8)[descriptor >> 6]
    position += 5 + (1 - single) + (0, 1, 2, 4)[dictionary] + content
    for _ in range(_MAX_BLOCKS):
        if position + 3 > end:
            break
        header = int.from_bytes(image[position : position + 3], "little")
        last = header & 1
        kind = header >> 1 & 3
        size = header >> 3
        if kind == 3:
            raise BzImageError("the payload's frame has a block of no known kind")
        position += 3 + (1 if kind == 1 else size)
        if last:
            position += 4 * checksum
            if position > end:
                break
            return position - offset
    raise BzImageError("the payload's frame is cut short")
