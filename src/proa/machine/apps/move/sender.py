"""Send a directory or a file to :mod:`receiver`, and then again and again what has changed.

A container can change the original at any time, so each path is opened relative to its directory,
and no link is followed. The copy is exact after a pass during which nothing changes.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass, field
from pathlib import Path

from proa.machine.apps.data import mirror
from proa.machine.apps.move import extents
from proa.machine.apps.move.blocks import Content
from proa.machine.apps.move.channel import Channel

CLONED_BYTES = 32 << 20
"""Smaller files are not cloned. They include a database's logs, whose commits would be slower."""
_MAX_CLONES = 512
_READING = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOATIME
_REPLACED = (errno.ENOENT, errno.ELOOP, errno.ENOTDIR, errno.ENXIO)

Identity = tuple[int, int, int]
"""A device, an inode, and the type of its file."""


@dataclass(slots=True)
class _Sent:
    """An inode as the destination has it."""

    paths: list[str] = field(default_factory=list)
    signature: tuple[int, int, int] | None = None
    """None if it had just changed, so that a further change might not show."""
    content: Content | None = None


class Sender:
    """Keeps the destination's place ``number`` equal to ``top``.

    ``count`` is called often, with the number of bytes sent since, and can raise an error to stop.
    """

    def __init__(
        self, top: Path, number: int, channel: Channel, pool: Executor, count: Callable[[int], None]
    ) -> None:
        self._top = top
        self._number = number
        self._channel = channel
        self._pool = pool
        self._count = count
        self._identities: dict[str, Identity] = {}
        self._sent: dict[Identity, _Sent] = {}
        self._seen: set[str] = set()
        self._clones = 0
        self._settled = 0

    def update(self, settled: int) -> None:
        """Send what has changed. What changes after ``settled``, in ns, is read again next time."""
        self._settled = settled
        self._seen = set()
        self._channel.queue("place", number=self._number)
        with _opened(str(self._top.parent), None, os.O_DIRECTORY) as parent:
            os.lstat(self._top)  # only the files in it may vanish
            self._follow(parent, self._top.name, "")
        # Until now, a file that was renamed could get its new name as a link.
        for path in sorted(self._identities.keys() - self._seen, reverse=True):
            self._channel.queue("remove", path=path)
            self._forget(path)

    def close(self) -> None:
        for sent in self._sent.values():
            if sent.content:
                sent.content.close()

    def _follow(self, directory: int, name: str, path: str) -> None:
        self._count(0)
        try:
            status = os.lstat(name, dir_fd=directory)
            if not stat.S_ISDIR(status.st_mode) and self._is_unchanged(path, status):
                self._seen.add(path)
            elif stat.S_ISDIR(status.st_mode):
                with _opened(name, directory, os.O_DIRECTORY) as opened:
                    self._follow_directory(opened, path)
            elif stat.S_ISREG(status.st_mode):
                with _opened(name, directory) as opened:
                    self._follow_file(opened, directory, path)
            else:
                self._follow_special(directory, name, path, status)
        except OSError as error:
            if error.errno not in _REPLACED or not path:
                error.filename = str(self._top / path)
                raise

    def _is_unchanged(self, path: str, status: os.stat_result) -> bool:
        identity = self._identities.get(path)
        return identity == _identity(status) and self._sent[identity].signature == _signature(
            status
        )

    def _follow_directory(self, directory: int, path: str) -> None:
        status = os.fstat(directory)
        if not self._is_unchanged(path, status):
            self._channel.queue("directory", path=path, **_attributes(directory, status))
            self._record(self._place(path, status), status)
        self._seen.add(path)
        for name in os.listdir(directory):
            if name != mirror.STORAGE:
                self._follow(directory, name, f"{path}/{name}" if path else name)

    def _follow_file(self, file: int, directory: int, path: str) -> None:
        status = os.fstat(file)
        if not stat.S_ISREG(status.st_mode):
            return  # it has just been replaced
        attributes = _attributes(file, status)
        is_new = self._identities.get(path) != _identity(status)
        sent = self._place(path, status)
        if is_new and sent.paths[0] != path:
            self._channel.queue("link", path=path, to=sent.paths[0])
            is_new = False
        if sent.signature == _signature(status):
            return
        content = sent.content = sent.content or Content()
        is_cloned = content.has_clone or self._clones < _MAX_CLONES
        is_large = status.st_size >= CLONED_BYTES
        clone = extents.clone(file, directory) if is_cloned and is_large else None
        self._clones += (clone is not None) - content.has_clone
        size = status.st_size if clone is None else os.fstat(clone).st_size
        self._channel.queue("file", path=path, size=size, is_new=is_new, **attributes)
        for offset, data in content.changes(file, size, clone, self._pool):
            self._channel.queue("data", data, offset=offset)
            self._count(len(data))
        self._record(sent, status)

    def _follow_special(self, directory: int, name: str, path: str, status: os.stat_result) -> None:
        """Send a symbolic link, a pipe, a socket or a device."""
        try:
            target = os.readlink(name, dir_fd=directory) if stat.S_ISLNK(status.st_mode) else ""
        except OSError as error:
            if error.errno == errno.EINVAL:  # it has just been replaced
                return
            raise
        attributes = _attributes(None, status)
        self._channel.queue("special", path=path, to=target, device=status.st_rdev, **attributes)
        sent = self._place(path, status)
        if status.st_nlink == 1:  # each of its names is a copy, and must be sent itself
            self._record(sent, status)

    def _place(self, path: str, status: os.stat_result) -> _Sent:
        """Note that the destination gets an inode at a path, in place of what it has there."""
        identity = _identity(status)
        earlier = self._identities.get(path)
        if earlier != identity:
            if earlier and stat.S_ISDIR(earlier[2]) and not stat.S_ISDIR(status.st_mode):
                for inner in [other for other in self._identities if other.startswith(f"{path}/")]:
                    self._forget(inner)
            if earlier:
                self._forget(path)
            self._identities[path] = identity
            self._sent.setdefault(identity, _Sent()).paths.append(path)
        self._seen.add(path)
        return self._sent[identity]

    def _record(self, sent: _Sent, status: os.stat_result) -> None:
        sent.signature = _signature(status) if status.st_ctime_ns < self._settled else None

    def _forget(self, path: str) -> None:
        identity = self._identities.pop(path)
        sent = self._sent[identity]
        sent.paths.remove(path)
        if not sent.paths:
            del self._sent[identity]
            if sent.content:
                self._clones -= sent.content.has_clone
                sent.content.close()


def _identity(status: os.stat_result) -> Identity:
    return status.st_dev, status.st_ino, stat.S_IFMT(status.st_mode)


def _signature(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _attributes(file: int | None, status: os.stat_result) -> dict[str, object]:
    return {
        "owner": (status.st_uid, status.st_gid),
        "mode": status.st_mode,
        "times": (status.st_atime_ns, status.st_mtime_ns),
        "extended": {} if file is None else _extended(file),
    }


def _extended(file: int) -> dict[str, str]:
    values = {}
    for name in mirror.attribute_names(file):
        try:
            values[name] = os.getxattr(file, name).hex()
        except OSError as error:
            if error.errno != errno.ENODATA:  # it has just been removed
                raise
    return values


@contextlib.contextmanager
def _opened(name: str, directory: int | None, flags: int = 0) -> Iterator[int]:
    descriptor = os.open(name, _READING | flags, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
