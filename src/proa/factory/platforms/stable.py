"""Replace the random numbers and times that qemu-img writes, so that images are reproducible."""

from __future__ import annotations

import os
import re
import struct
from pathlib import Path
from uuid import UUID

_VMDK_HEAD = 64 * 1024

# Microsoft's Virtual Hard Disk Image Format Specification. A dynamic disk has its footer twice.
_FOOTER = 512
_COOKIE = b"conectix"
_TIME = 24
_CHECKSUM = 64
_ID = 68


def vmdk(path: Path, uuid: UUID) -> None:
    """Replace the content ID of a VMDK. qemu-img writes one to eight digits."""
    with path.open("r+b") as file:
        head = file.read(_VMDK_HEAD)
        start = head.index(b"# Disk DescriptorFile")
        text = head[start : head.index(b"\0", start)]
        file.seek(start)
        # The text can become longer, because zeros follow it.
        file.write(re.sub(rb"(?<=\nCID=)[0-9a-f]+", uuid.hex[:8].encode(), text, count=1))


def vhd(path: Path, uuid: UUID) -> None:
    """Replace the ID and the time of a VHD."""
    with path.open("r+b") as file:
        for position in (0, file.seek(0, os.SEEK_END) - _FOOTER):
            file.seek(position)
            footer = bytearray(file.read(_FOOTER))
            if not footer.startswith(_COOKIE):
                continue
            footer[_TIME : _TIME + 4] = footer[_CHECKSUM : _CHECKSUM + 4] = bytes(4)
            footer[_ID : _ID + 16] = uuid.bytes
            struct.pack_into(">I", footer, _CHECKSUM, ~sum(footer) & 0xFFFFFFFF)
            file.seek(position)
            file.write(footer)
