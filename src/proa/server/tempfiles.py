"""Temporary files and directories that may contain private keys.

A process that is killed cannot delete them. So each is locked while it is in use, and the next
one that is created beside it deletes those that are not locked.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

from proa import file_locks, paths

_PREFIX = ".proa-temporary-"
_DIRECTORY = ".d"


@contextlib.contextmanager
def file(parent: Path) -> Iterator[Path]:
    """Yield an empty private file in ``parent``. It is deleted unless the body renames it."""
    remove_abandoned(parent)
    descriptor, path = _create_locked(parent)
    try:
        yield path
    finally:
        _remove(path)
        os.close(descriptor)


@contextlib.contextmanager
def directory() -> Iterator[Path]:
    """Yield a private directory in ``$TMPDIR``. The file of the same name is its lock."""
    with file(Path(tempfile.gettempdir())) as lock:
        path = lock.with_name(lock.name + _DIRECTORY)
        path.mkdir(0o700)
        yield path


def remove_abandoned(parent: Path) -> None:
    """Delete the temporary files of this user's processes that have ended."""
    for path in parent.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # another process was faster
            info = path.lstat()
            if stat.S_ISREG(info.st_mode) and info.st_uid == os.geteuid():
                with path.open("r+b") as lock:
                    if file_locks.lock(lock.fileno(), timeout=0):
                        _remove(path)


def sync_directory(path: Path) -> None:
    """Write the names in a directory to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _create_locked(parent: Path) -> tuple[int, Path]:
    while True:
        descriptor, name = tempfile.mkstemp(dir=parent, prefix=_PREFIX)
        with contextlib.suppress(OSError):  # where locks do not work, nothing is deleted either
            file_locks.lock(descriptor)
        if paths.exists(Path(name)):
            return descriptor, Path(name)
        os.close(descriptor)  # another process has deleted it before it was locked


def _remove(path: Path) -> None:
    shutil.rmtree(path.with_name(path.name + _DIRECTORY), ignore_errors=True)
    path.unlink(missing_ok=True)
