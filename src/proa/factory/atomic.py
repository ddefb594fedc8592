"""Replace files atomically: after a crash, a file has its old content or its new one."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

_CHUNK = 1 << 20
_PREFIX = ".new-"


@dataclass(frozen=True)
class Digest:
    """Size in bytes of a file's content and its hashes in lower-case hex."""

    size: int
    sha256: str
    sha1: str


def write(path: Path, data: bytes, *, mode: int = 0o644) -> None:
    """Write ``data`` to ``path``."""
    with replacement(path, mode) as descriptor, os.fdopen(descriptor, "wb", closefd=False) as file:
        file.write(data)


def copy(source: Path, path: Path, *, accept: Callable[[Digest], None]) -> None:
    """Copy ``source`` to ``path``, unless ``accept`` raises an exception.

    ``accept`` gets the digest of the bytes that were written, so that a source that changes during
    the copy cannot go unnoticed.
    """
    with replacement(path, 0o644) as descriptor, source.open("rb") as file:
        accept(_digest(file.read, lambda chunk: _write_all(descriptor, chunk)))


def digest(path: Path) -> Digest:
    """Return the digest of the file at ``path``."""
    with path.open("rb") as file:
        return _digest(file.read, lambda _: None)


def sweep(directory: Path) -> None:
    """Remove temporary files of killed processes below ``directory``. The caller holds the lock."""
    for leftover in directory.rglob(f"{_PREFIX}*"):
        leftover.unlink()


def rename(old: Path, new: Path) -> None:
    """Rename ``old`` to ``new``, and write this to disk."""
    old.replace(new)
    _sync_directory(new.parent)
    if old.parent != new.parent:
        _sync_directory(old.parent)


def move_directory(source: Path, target: Path) -> None:
    """Move a directory to ``target``, which may be an empty directory or on another file system."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if target.exists():
        target.rmdir()
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        temporary = target.with_name(f"{target.name}.part")
        shutil.rmtree(temporary, ignore_errors=True)
        # cp keeps disk images sparse.
        subprocess.run(["cp", "-r", "--sparse=always", source, temporary], check=True)
        temporary.rename(target)


@contextlib.contextmanager
def replacement(path: Path, mode: int) -> Iterator[int]:
    """Yield the descriptor of a new file. It replaces ``path`` if the body succeeds."""
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=_PREFIX)
    temporary = Path(name)
    try:
        yield descriptor
        os.fchmod(descriptor, mode)
        os.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    finally:
        os.close(descriptor)
    _sync_directory(path.parent)


def _digest(read: Callable[[int], bytes], take: Callable[[bytes], object]) -> Digest:
    sha256 = hashlib.sha256()
    sha1 = hashlib.sha1(usedforsecurity=False)
    size = 0
    while chunk := read(_CHUNK):
        sha256.update(chunk)
        sha1.update(chunk)
        size += len(chunk)
        take(chunk)
    return Digest(size, sha256.hexdigest(), sha1.hexdigest())


def _write_all(descriptor: int, chunk: bytes) -> None:
    view = memoryview(chunk)
    while view:
        view = view[os.write(descriptor, view) :]


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
