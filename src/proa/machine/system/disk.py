"""Write to disks and files so that a power cut at any moment leaves a machine that boots.

The updater makes all its changes through the six primitive steps of :class:`Files`. Tests replace
the class to cut the power before any step and to lose what was not flushed.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

CHUNK = 1 << 20  # bytes held in memory at once, everywhere in the updater


class Files:
    """Six primitive steps, which tests override, and crash-safe operations made of them."""

    def pwrite(self, fd: int, data: bytes, offset: int) -> None:
        """Write all of ``data``. It is durable only after :meth:`fsync`."""
        view = memoryview(data)
        while view:
            count = os.pwrite(fd, view, offset)
            view, offset = view[count:], offset + count

    def fsync(self, fd: int) -> None:
        os.fsync(fd)

    def truncate(self, fd: int, size: int) -> None:
        os.ftruncate(fd, size)

    def rename(self, source: Path, target: Path) -> None:
        source.replace(target)

    def unlink(self, path: Path) -> None:
        path.unlink()

    def fsync_dir(self, path: Path) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    # --- Operations -------------------------------------------------------------------------

    @contextlib.contextmanager
    def target(self, path: Path, *, create: bool = False) -> Iterator[Target]:
        """Open a partition or a file for writing in place."""
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        fd = os.open(path, flags, 0o600)
        try:
            yield Target(self, fd)
        finally:
            os.close(fd)

    def replace(self, path: Path, data: bytes, mode: int = 0o644) -> None:
        """Replace a file atomically: after a crash it has either the old or the new content."""
        with self.replacing(path, mode) as target:
            target.write(0, data)

    @contextlib.contextmanager
    def replacing(self, path: Path, mode: int = 0o644) -> Iterator[Target]:
        """Like :meth:`replace`, but yield a target to write the content to."""
        temporary = path.with_name(f".{path.name}.new")
        try:
            with self.target(temporary, create=True) as target:
                self.truncate(target.fd, 0)
                os.fchmod(target.fd, mode)
                yield target
                target.sync()
            self.move(temporary, path)
        except OSError:
            # The usual reason is a full disk: free the space again.
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise

    def move(self, source: Path, target: Path) -> None:
        """Rename a file durably within a file system."""
        self.rename(source, target)
        # On FAT, the new name is that of an empty file until the file itself is flushed.
        if target.is_file():
            with target.open("rb") as file:
                self.fsync(file.fileno())
        self.fsync_dir(target.parent)
        if source.parent != target.parent:
            self.fsync_dir(source.parent)

    def remove(self, path: Path) -> None:
        """Delete a file durably, if it exists."""
        try:
            self.unlink(path)
        except FileNotFoundError:
            return
        self.fsync_dir(path.parent)


class Target:
    """An open partition or file."""

    def __init__(self, files: Files, fd: int) -> None:
        self._files = files
        self.fd = fd

    def size(self) -> int:
        """Return the size of the file or partition in bytes."""
        return os.lseek(self.fd, 0, os.SEEK_END)

    def write(self, offset: int, data: bytes) -> None:
        self._files.pwrite(self.fd, data, offset)

    def truncate(self, size: int) -> None:
        self._files.truncate(self.fd, size)

    def sync(self) -> None:
        self._files.fsync(self.fd)

    def read(self, start: int, end: int) -> Iterator[bytes]:
        """Yield the bytes from ``start`` to ``end``, or to the end of the file, in chunks."""
        while start < end:
            data = os.pread(self.fd, min(CHUNK, end - start), start)
            if not data:
                return
            yield data
            start += len(data)

    def forget_cache(self) -> None:
        """Ask the kernel to drop cached pages, so that the next read comes from the disk."""
        os.posix_fadvise(self.fd, 0, 0, os.POSIX_FADV_DONTNEED)
