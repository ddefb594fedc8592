"""Make an add-on: a PE file whose ``.cmdline`` is appended to that of a boot image.

See systemd-stub(7) and Microsoft's PE/COFF specification. The firmware loads it, but never runs it.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from proa.wire.architecture import HOST

_PAGE = 4096
_SECTOR = 512
_CODE, _DATA = 0x60000020, 0x40000040  # both are read-only


def make(arguments: Sequence[str]) -> bytes:
    """Return an add-on with these kernel arguments, which must fit in a page."""
    sections = ((b".text", b"\0", _CODE), (b".cmdline", " ".join(arguments).encode(), _DATA))
    headers = b"MZ".ljust(0x3C, b"\0") + struct.pack("<I", 0x40)
    # the processor, the sections, the size of the optional header, and "executable"
    headers += b"PE\0\0" + struct.pack("<HH12xHH", HOST.pe_machine, len(sections), 240, 0x22)
    # PE32+, the entry point, the start of the code, and the alignments
    headers += struct.pack("<H14xII8xII", 0x20B, _PAGE, _PAGE, _PAGE, _SECTOR)
    # the sizes of image and headers, "EFI application", "NX compatible", and 16 empty directories
    size = _PAGE * (1 + len(sections))
    headers += struct.pack("<16xII4xHH36xI128x", size, _SECTOR, 10, 0x100, 16)
    body = b""
    for number, (name, data, flags) in enumerate(sections, start=1):
        place = (len(data), _PAGE * number, _PAGE, _SECTOR + len(body))
        headers += struct.pack("<8sIIII12xI", name, *place, flags)
        body += data.ljust(_PAGE, b"\0")
    return headers.ljust(_SECTOR, b"\0") + body
