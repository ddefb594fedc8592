"""Read the sections of a unified kernel image, which is a PE file.

UAPI.5 defines the sections (``.linux``, ``.initrd``, ``.cmdline``, ``.osrel`` and others), and
Microsoft's PE/COFF specification the headers.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping
from pathlib import Path

from proa.wire.record import dataclass

_MAX_SECTIONS = 96  # as the Windows loader
_CHUNK = 1 << 20


class PeError(ValueError):
    """The file is not a valid PE image."""


@dataclass(frozen=True)
class Section:
    """The position of a section in the file, in bytes."""

    offset: int
    size: int


@dataclass(frozen=True)
class Kernel:
    """What only a reboot can replace. An update can be quiet if this does not change.

    ``linux``, ``initrd`` and ``microcode`` are sha256 digests; the last is "" if there is none.
    ``options`` is the command line without ``usrhash=``.
    """

    linux: str
    initrd: str
    options: tuple[str, ...]
    microcode: str = ""


def sections(path: Path) -> Mapping[str, Section]:
    """Return the sections of an image by name."""
    total = path.stat().st_size
    with path.open("rb") as file:
        dos = file.read(64)
        if len(dos) < 64 or not dos.startswith(b"MZ"):
            raise PeError(f"{path.name} is not a PE image")
        (start,) = struct.unpack_from("<I", dos, 0x3C)
        file.seek(start)
        header = file.read(24)
        if len(header) < 24 or not header.startswith(b"PE\0\0"):
            raise PeError(f"{path.name} has no PE header")
        count, optional = struct.unpack_from("<6xH12xH", header)
        if count > _MAX_SECTIONS:
            raise PeError(f"{path.name} has {count} sections, more than {_MAX_SECTIONS}")
        file.seek(start + 24 + optional)
        table = file.read(40 * count)
    if len(table) < 40 * count:
        raise PeError(f"{path.name} is truncated")
    result: dict[str, Section] = {}
    for position in range(0, 40 * count, 40):
        name = table[position : position + 8].rstrip(b"\0").decode("ascii", "replace")
        virtual, _, raw, offset = struct.unpack_from("<IIII", table, position + 8)
        # The raw size includes padding, and the virtual size can be larger than the file's part.
        size = min(virtual, raw)
        if offset + size > total:
            raise PeError(f"{path.name}: section {name} is truncated")
        result.setdefault(name, Section(offset, size))
    return result


def read_text(path: Path, name: str, limit: int = 64 << 10) -> str:
    """Return a small text section without its padding, or "" if there is none."""
    section = sections(path).get(name)
    if section is None:
        return ""
    if section.size > limit:
        raise PeError(f"{path.name}: section {name} is larger than {limit} bytes")
    with path.open("rb") as file:
        file.seek(section.offset)
        return file.read(section.size).rstrip(b"\0\n ").decode("utf-8", "replace")


def kernel(path: Path) -> Kernel:
    """Return the kernel of an image. Raise ``KeyError`` if a section is missing."""
    extents = sections(path)
    options = read_text(path, ".cmdline").split()
    return Kernel(
        _digest(path, extents[".linux"]),
        _digest(path, extents[".initrd"]),
        tuple(option for option in options if not option.startswith("usrhash=")),
        _digest(path, extents[".ucode"]) if ".ucode" in extents else "",
    )


def _digest(path: Path, section: Section) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        file.seek(section.offset)
        for offset in range(0, section.size, _CHUNK):
            digest.update(file.read(min(_CHUNK, section.size - offset)))
    return digest.hexdigest()
