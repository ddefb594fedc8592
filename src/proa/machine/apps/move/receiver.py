"""Write what :mod:`sender` sends. No container runs meanwhile, so nothing else changes the copy."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Mapping
from pathlib import Path

from proa.machine.apps.data import mirror
from proa.machine.apps.errors import AppError
from proa.machine.apps.move.channel import Channel, Message

_WRITEBACK_BYTES = 32 << 20


class Receiver:
    """Writes to the places ``tops``, which are empty or missing at first."""

    def __init__(self, tops: Mapping[int, Path], channel: Channel) -> None:
        self._tops = tops
        self._channel = channel
        self._top = Path()
        self._directories: dict[Path, Message] = {}
        """The attributes of all directories. A change in one changes its time."""
        self._touched: set[Path] = set()

    def receive_pass(self) -> Message:
        """Apply changes until a message is none, and return that one."""
        message, _ = self._channel.receive()
        while message["kind"] in ("place", "directory", "file", "link", "special", "remove"):
            if message["kind"] == "file":
                message = self._write_file(self._path(message["path"]), message)
            else:
                self._apply(message)
                message, _ = self._channel.receive()
        for path in self._touched & self._directories.keys():
            if path.is_dir() and path.resolve() == path:  # or it was replaced
                _set_directory(path, self._directories[path])
        self._touched.clear()
        return message

    def _apply(self, message: Message) -> None:
        if message["kind"] == "place":
            top = self._tops[message["number"]]
            top.parent.mkdir(parents=True, exist_ok=True)
            self._top = top.resolve()
            return
        path = self._path(message["path"])
        if message["kind"] == "directory":
            if path.is_symlink() or not path.is_dir():
                _remove(path)
                path.mkdir(0o700)
            self._directories[path] = message
            self._touched.add(path)
            return
        _remove(path)
        self._directories.pop(path, None)
        if message["kind"] == "link":
            os.link(self._path(message["to"]), path, follow_symlinks=False)
        elif message["kind"] == "special":
            _make_special(path, message)

    def _path(self, relative: str) -> Path:
        if ".." in relative.split("/") or relative.startswith("/"):
            raise AppError("the source has sent a path outside of the data")
        path = self._top / relative
        self._touched.add(path.parent)
        return path

    def _write_file(self, path: Path, header: Message) -> Message:
        """Write the blocks that follow a file's header, and return the next other message."""
        if header["is_new"]:
            _remove(path)
        flags = os.O_WRONLY | os.O_NOFOLLOW | (os.O_CREAT | os.O_EXCL if header["is_new"] else 0)
        file = os.open(path, flags, 0o600)
        try:
            os.ftruncate(file, header["size"])
            unflushed = 0
            message, data = self._channel.receive()
            while message["kind"] == "data":
                written = 0
                while written < len(data):
                    rest = memoryview(data)[written:]
                    written += os.pwrite(file, rest, message["offset"] + written)
                if (unflushed := unflushed + written) > _WRITEBACK_BYTES:
                    # The disk writes while more arrives, and other applications keep their cache.
                    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
                    unflushed = 0
                message, data = self._channel.receive()
            _set_attributes(file, header)
        finally:
            os.close(file)
        return message


def clear(top: Path) -> None:
    """Delete a file, or the content of a directory, which may be a mount point."""
    if not top.is_dir():
        top.unlink(missing_ok=True)
        return
    for path in top.iterdir():
        if path.name != mirror.STORAGE:
            _remove(path)


def _remove(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except IsADirectoryError:
        shutil.rmtree(path)


def _make_special(path: Path, message: Message) -> None:
    if stat.S_ISLNK(message["mode"]):
        path.symlink_to(message["to"])
    else:
        os.mknod(path, message["mode"], message["device"])
    os.chown(path, *message["owner"], follow_symlinks=False)
    if not stat.S_ISLNK(message["mode"]):
        path.chmod(stat.S_IMODE(message["mode"]))
    os.utime(path, ns=tuple(message["times"]), follow_symlinks=False)


def _set_directory(path: Path, message: Message) -> None:
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        _set_attributes(directory, message)
    finally:
        os.close(directory)


def _set_attributes(file: int, message: Message) -> None:
    os.fchown(file, *message["owner"])  # first, because it clears setuid bits
    for name in mirror.attribute_names(file) - message["extended"].keys():  # an inherited ACL
        os.removexattr(file, name)
    for name, value in message["extended"].items():
        try:
            os.setxattr(file, name, bytes.fromhex(value))
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
    os.fchmod(file, stat.S_IMODE(message["mode"]))
    os.utime(file, ns=tuple(message["times"]))
