"""Make one directory tree equal to another, and repeat that quickly.

A container can change the source at any time, so each path is opened relative to its directory,
and no link is followed.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import stat
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

STORAGE = ".proa-snapshots"
"""The directory for copies at the top of a data disk. It is never copied itself."""

_FICLONE = 0x40049409
_CHUNK = 32 << 20
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_REPLACED = (errno.ENOENT, errno.ELOOP, errno.ENOTDIR, errno.ENXIO, errno.EINVAL)
"""The errors for a path that has vanished or changed its type since it was listed."""


class Signature(NamedTuple):
    """What differs after any change of a file."""

    inode: int
    size: int
    mtime: int
    ctime: int
    is_directory: bool
    is_settled: bool
    """False if the file had just changed, so that a further change might not show."""


Index = dict[str, Signature]
"""The signatures of the originals at the time of their copy, by relative path."""


class _Entry(NamedTuple):
    directory: int
    name: str


class Mirror:
    """An ``original`` directory or file, and its ``copy``. Neither has the ``excluded`` paths."""

    def __init__(
        self, original: Path, copy: Path, excluded: Collection[str] = (), index: Index | None = None
    ) -> None:
        self._original = original
        self._copy = copy
        self._excluded = frozenset(excluded)
        self.index = index or {}

    def update(self, settled: int, check: Callable[[], None]) -> None:
        """Copy what has changed. ``check`` is called often, and can raise an error to stop.

        Files that have changed after ``settled``, in nanoseconds, are copied again next time.
        """
        run = _Pass(self.index, self._excluded, check, settled=settled)
        run.start(self._original, self._copy)
        self.index = run.new_index

    def restore(self) -> None:
        """Make the original equal to the copy. After an interruption, this can be repeated."""
        self._original.parent.mkdir(parents=True, exist_ok=True)
        run = _Pass(self.index, self._excluded, lambda: None, settled=None)
        run.start(self._copy, self._original)


class _Pass:
    """One walk from a source to a target. Without ``settled``, the target is the original."""

    def __init__(
        self,
        index: Index,
        excluded: frozenset[str],
        check: Callable[[], None],
        *,
        settled: int | None,
    ) -> None:
        self._index = index
        self._excluded = excluded
        self._check = check
        self._settled = settled
        self._links: dict[tuple[int, int], Path] = {}
        """Where the first name of each file with several names was copied to."""
        self._top = Path()
        self.new_index: Index = {}

    def start(self, source: Path, target: Path) -> None:
        self._top = target
        with _opened(source.parent, _DIRECTORY) as old, _opened(target.parent, _DIRECTORY) as new:
            os.lstat(source)  # only the files in it may vanish
            exists = os.path.lexists(target)
            self._follow(_Entry(old, source.name), _Entry(new, target.name), "", exists=exists)

    def _follow(self, source: _Entry, target: _Entry, path: str, *, exists: bool) -> bool:
        """Make one entry equal. Return whether that has changed the directory of the target."""
        try:
            status = os.lstat(source.name, dir_fd=source.directory)
            if stat.S_ISDIR(status.st_mode):
                return self._follow_directory(source, target, path, exists=exists)
            if exists and self._is_unchanged(status, target, path):
                return False
            if exists:
                _remove(target)
            self._copy(source, target, path, status)
        except OSError as error:
            if error.errno not in _REPLACED or not self._is_replaced(source, path):
                error.filename = str(self._top / path)
                raise
            self.new_index.pop(path, None)
            _remove(target)
        return True

    def _is_replaced(self, source: _Entry, path: str) -> bool:
        """Return whether the application can have caused an error, by changing the source."""
        if self._settled is None or not path:
            return False
        try:
            return os.lstat(source.name, dir_fd=source.directory).st_ctime_ns >= self._settled
        except FileNotFoundError:
            return True

    def _is_unchanged(self, source: os.stat_result, target: _Entry, path: str) -> bool:
        is_return = self._settled is None
        now = os.lstat(target.name, dir_fd=target.directory) if is_return else source
        entry = self._index.get(path)
        if entry is None or not entry.is_settled:
            return False
        if entry[:4] != (now.st_ino, now.st_size, now.st_mtime_ns, now.st_ctime_ns):
            return False
        self.new_index[path] = entry
        return True

    def _record(self, path: str, status: os.stat_result) -> None:
        is_settled = self._settled is not None and status.st_ctime_ns < self._settled
        self.new_index[path] = Signature(
            inode=status.st_ino,
            size=status.st_size,
            mtime=status.st_mtime_ns,
            ctime=status.st_ctime_ns,
            is_directory=stat.S_ISDIR(status.st_mode),
            is_settled=is_settled,
        )

    def _follow_directory(self, source: _Entry, target: _Entry, path: str, *, exists: bool) -> bool:
        self._check()
        is_new = not exists or not stat.S_ISDIR(
            os.lstat(target.name, dir_fd=target.directory).st_mode
        )
        if is_new:
            _remove(target)
            os.mkdir(target.name, 0o700, dir_fd=target.directory)
        with (
            _opened(source.name, _DIRECTORY, source.directory) as old,
            _opened(target.name, _DIRECTORY, target.directory) as new,
        ):
            status = os.fstat(old)
            has_changed = is_new or not self._is_unchanged(status, target, path)
            prefix = f"{path}/" if path else ""
            source_names = self._names(old, prefix)
            present = self._names(new, prefix)
            for name in present - source_names:
                self._remove_except_excluded(_Entry(new, name), prefix + name)
                has_changed = True
            for name in source_names:
                has_changed |= self._follow(
                    _Entry(old, name), _Entry(new, name), prefix + name, exists=name in present
                )
            if has_changed:
                _copy_attributes(old, new, status)
                self._record(path, status)
        return is_new

    def _names(self, directory: int, prefix: str) -> set[str]:
        names = set(os.listdir(directory)) - {STORAGE}
        if self._excluded:
            return {name for name in names if prefix + name not in self._excluded}
        return names

    def _remove_except_excluded(self, target: _Entry, path: str) -> None:
        has_excluded = any(other.startswith(f"{path}/") for other in self._excluded)
        if has_excluded and stat.S_ISDIR(os.lstat(target.name, dir_fd=target.directory).st_mode):
            with _opened(target.name, _DIRECTORY, target.directory) as directory:
                for name in self._names(directory, f"{path}/"):
                    self._remove_except_excluded(_Entry(directory, name), f"{path}/{name}")
        else:
            _remove(target)

    def _copy(self, source: _Entry, target: _Entry, path: str, status: os.stat_result) -> None:
        self._check()
        identity = (status.st_dev, status.st_ino)
        if status.st_nlink > 1 and (first := self._links.get(identity)):
            os.link(first, target.name, dst_dir_fd=target.directory, follow_symlinks=False)
        elif stat.S_ISREG(status.st_mode):
            self._copy_file(source, target)
        else:
            _copy_special(source, target, status)
        if status.st_nlink > 1:
            self._links.setdefault(identity, self._top / path)
        self._record(path, status)

    def _copy_file(self, source: _Entry, target: _Entry) -> None:
        reading = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOATIME
        with (
            _opened(source.name, reading, source.directory) as old,
            _opened(target.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, target.directory) as new,
        ):
            status = os.fstat(old)
            if not stat.S_ISREG(status.st_mode):
                raise OSError(errno.EINVAL, "it is no longer a regular file")
            if status.st_size and not clone(old, new):
                self._copy_content(old, new, status.st_size)
            _copy_attributes(old, new, status)

    def _copy_content(self, old: int, new: int, size: int) -> None:
        """Copy all but the holes."""
        position = 0
        while position < size:
            try:
                position = os.lseek(old, position, os.SEEK_DATA)
                end = min(os.lseek(old, position, os.SEEK_HOLE), position + _CHUNK)
            except OSError as error:
                if error.errno != errno.ENXIO:  # only a hole is left
                    raise
                break
            os.lseek(new, position, os.SEEK_SET)
            position += os.sendfile(new, old, position, end - position)
            self._check()
        os.ftruncate(new, size)


def clone(old: int, new: int) -> bool:
    """Let one open file share the blocks of another. Return False if the file system cannot."""
    try:
        fcntl.ioctl(new, _FICLONE, old)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EXDEV, errno.EINVAL, errno.ENOTTY):
            return False
        raise
    return True


def _copy_attributes(old: int, new: int, status: os.stat_result) -> None:
    os.fchown(new, status.st_uid, status.st_gid)  # first, because it clears setuid bits
    names = attribute_names(old)
    for name in attribute_names(new) - names:  # such as an inherited ACL
        os.removexattr(new, name)
    for name in names:
        try:
            os.setxattr(new, name, os.getxattr(old, name))
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
    os.fchmod(new, stat.S_IMODE(status.st_mode))
    os.utime(new, ns=(status.st_atime_ns, status.st_mtime_ns))


def attribute_names(file: int) -> set[str]:
    try:
        # XFS shows each ACL a second time under this name.
        return {name for name in os.listxattr(file) if not name.startswith("trusted.SGI_ACL")}
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return set()


def _copy_special(source: _Entry, target: _Entry, status: os.stat_result) -> None:
    """Copy a symbolic link, a pipe, a socket or a device."""
    directory, name = target
    if stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(source.name, dir_fd=source.directory), name, dir_fd=directory)
    else:
        os.mknod(name, status.st_mode, status.st_rdev, dir_fd=directory)
        os.chmod(name, stat.S_IMODE(status.st_mode), dir_fd=directory)
    os.chown(name, status.st_uid, status.st_gid, dir_fd=directory, follow_symlinks=False)
    times = (status.st_atime_ns, status.st_mtime_ns)
    os.utime(name, ns=times, dir_fd=directory, follow_symlinks=False)


def _remove(entry: _Entry) -> None:
    try:
        os.unlink(entry.name, dir_fd=entry.directory)
    except FileNotFoundError:
        return
    except IsADirectoryError:
        shutil.rmtree(entry.name, dir_fd=entry.directory)


@contextlib.contextmanager
def _opened(path: Path | str, flags: int, directory: int | None = None) -> Iterator[int]:
    descriptor = os.open(path, flags, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
