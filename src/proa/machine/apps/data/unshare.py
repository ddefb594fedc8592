"""Give a kept snapshot its own blocks for the files that look like the log of a database.

A database overwrites its log in place, and flushes it with each commit. While a clone shares those
blocks, each commit must also copy one. They would soon take their own space anyway.
"""

from __future__ import annotations

import os
import posixpath
from pathlib import Path

from proa.machine.apps.data import snapshots
from proa.machine.apps.data.mirror import Index

_SMALLEST = 1 << 20
_LARGEST = 256 << 20
_STEP = 64 << 10
"""A log is created with a round size."""
_TOTAL = 2 << 30
_ACTIVE_SECONDS = 24 * 3600


def logs(index: Index, now: float) -> list[str]:
    """Return the files with a round size, in the directories where one of them was just written."""
    candidates = {
        path: file
        for path, file in index.items()
        if _SMALLEST <= file.size <= _LARGEST and not file.size % _STEP and not file.is_directory
    }
    active = {
        posixpath.dirname(path)
        for path, file in candidates.items()
        if now - file.mtime / 1e9 < _ACTIVE_SECONDS
    }
    log_files = (path for path in candidates if posixpath.dirname(path) in active)
    return sorted(log_files, key=lambda path: candidates[path].size)


def run(copy: Path, index: Index, now: float) -> None:
    """Write the logs of a clone again, as far as the disk has room."""
    allowed = min(_TOTAL, snapshots.room(copy) // 2)
    for path in logs(index, now):
        allowed -= index[path].size
        if allowed < 0:
            return
        _rewrite(copy / path)


def _rewrite(path: Path) -> None:
    """Overwrite a file with its own content, so an interruption does no harm."""
    file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    try:
        status = os.fstat(file)
        for offset in range(0, status.st_size, _SMALLEST):
            os.pwrite(file, os.pread(file, _SMALLEST, offset), offset)
        os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
        os.fsync(file)
    finally:
        os.close(file)
