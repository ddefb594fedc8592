"""Make a release's disk image, kernel and initrd again from its published files."""

from __future__ import annotations

import os
import struct
import tarfile
import uuid
import zlib
from pathlib import Path
from typing import BinaryIO

from proa.factory import digest
from proa.wire import pe
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import BOOT, MANIFEST, MICROCODE, UKI, USR, USR_VERITY, Manifest, load

DISK = "disk.raw"
_SECTIONS = {"vmlinuz": ".linux", "initrd": ".initrd", MICROCODE: ".ucode"}
_SECTOR = 512
_MIB = 1 << 20


def complete(release: Path, manifest: Manifest) -> None:
    """Add the files that test machines start from, as far as the manifest lists them."""
    for name in _SECTIONS.keys() & manifest.files.keys():
        section = pe.sections(release / UKI)[_SECTIONS[name]]
        with (release / UKI).open("rb") as image:
            (release / name).write_bytes(os.pread(image.fileno(), section.size, section.offset))
        _verify(release, manifest, name)
    if {BOOT, DISK} <= manifest.files.keys():
        _write_disk(release, manifest)
        _verify(release, manifest, DISK)


def restore_disk(release: Path) -> None:
    """Make the disk image again if it was deleted to save space."""
    if not (release / DISK).exists() and (release / BOOT).exists():
        complete(release, load((release / MANIFEST).read_bytes()))


def _write_disk(release: Path, manifest: Manifest) -> None:
    unfinished = release / f"{DISK}.part"
    with unfinished.open("w+b") as disk, tarfile.open(release / BOOT) as tar:
        disk.truncate(manifest.files[DISK].size)
        for member in tar:
            if piece := tar.extractfile(member):
                _copy(piece.read(), disk, int(member.name))
        _write_backup_table(disk)
        starts = _partition_starts(disk)
        # The UUIDs of these partitions are the two halves of the root hash.
        for name, half in ((USR, manifest.root_hash[:32]), (USR_VERITY, manifest.root_hash[32:])):
            position = starts[uuid.UUID(half)]
            with (release / name).open("rb") as file:
                while data := file.read(_MIB):
                    _copy(data, disk, position)
                    position += len(data)
    unfinished.rename(release / DISK)


def _copy(data: bytes, disk: BinaryIO, position: int) -> None:
    """Write ``data``, unless a hole has the same content."""
    if data != bytes(len(data)):
        disk.seek(position)
        disk.write(data)


def _read_table(disk: BinaryIO) -> tuple[bytearray, list[bytes]]:
    """Return the header and the entries of the partition table (UEFI 2.10, chapter 5.3)."""
    disk.seek(_SECTOR)
    header = bytearray(disk.read(92))
    array, count, size = struct.unpack_from("<QII", header, 72)
    disk.seek(array * _SECTOR)
    return header, [disk.read(size) for _ in range(count)]


def _write_backup_table(disk: BinaryIO) -> None:
    """Write the second copy of the partition table, which boot.tar lacks."""
    header, entries = _read_table(disk)
    array = b"".join(entries)
    primary, backup = struct.unpack_from("<QQ", header, 24)
    start = backup - len(array) // _SECTOR
    struct.pack_into("<QQ", header, 24, backup, primary)
    struct.pack_into("<Q", header, 72, start)
    struct.pack_into("<I", header, 16, 0)
    struct.pack_into("<I", header, 16, zlib.crc32(header))
    _copy(array + header, disk, start * _SECTOR)


def _partition_starts(disk: BinaryIO) -> dict[uuid.UUID, int]:
    """Return the position of each partition by its UUID."""
    entries = (struct.unpack_from("<16x16sQ", entry) for entry in _read_table(disk)[1])
    return {uuid.UUID(bytes_le=unique): first * _SECTOR for unique, first in entries}


def _verify(release: Path, manifest: Manifest, name: str) -> None:
    if digest.of_file(release / name) != manifest.files[name].sha256:
        raise UserError(
            f"cannot make {name} of {manifest.version}: the result does not match the manifest",
            hint="Use the directory that `proa build --out` wrote.",
            kind=ErrorKind.INVALID_RELEASE,
        )
