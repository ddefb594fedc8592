"""Calculate the hashes of files and directories."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Collection
from pathlib import Path

from proa import paths
from proa.wire.errors import UserError

_ZEROS = memoryview(bytes(1 << 20))


def of_file(path: Path) -> str:
    """Return the sha256 of a file, 64 hex digits.

    Holes are not read: a disk image is mostly holes, and reading them takes longer than hashing.
    """
    total = hashlib.sha256()
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        for position in range(0, size, len(_ZEROS)):
            length = min(len(_ZEROS), size - position)
            if is_hole(file.fileno(), position, length):
                total.update(_ZEROS[:length])
                continue
            block = os.pread(file.fileno(), length, position)
            if len(block) != length:
                raise UserError(f"{path} became shorter while it was read")
            total.update(block)
    return total.hexdigest()


def is_hole(descriptor: int, position: int, length: int) -> bool:
    """Return whether this part of a file has no blocks on the disk."""
    try:
        return os.lseek(descriptor, position, os.SEEK_DATA) >= position + length
    except OSError as error:
        if error.errno != errno.ENXIO:  # no data up to the end of the file
            raise
        return True


def of_tree(directory: Path, *, without: Collection[str] = ()) -> str:
    """Return a sha256 over the names, kinds, modes and contents below ``directory``.

    ``without`` names entries of the directory itself that do not count.
    """
    total = hashlib.sha256()
    for path in paths.below(directory):
        name = path.relative_to(directory).as_posix()
        if name.partition("/")[0] in without:
            continue
        if path.is_symlink():
            total.update(f"link {name} {path.readlink()}\n".encode())
        elif path.is_file():
            executable = bool(path.stat().st_mode & 0o100)
            total.update(f"file {name} {executable} {of_file(path)}\n".encode())
    return total.hexdigest()
