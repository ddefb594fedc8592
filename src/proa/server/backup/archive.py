"""The file format of backups: a tar archive that is written in one pass.

::

    server.db                  the database, always in SQLite's format
    repository/…               the current metadata, and the files that it lists
    online/…                   the online keys
    proa-backup.json           when it was made, and the sha256 of each file
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import os
import re
import tarfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import IO

from proa.server import tempfiles
from proa.wire.errors import ErrorKind, UserError

FORMAT = "proa-backup/1"
DATABASE = "server.db"
REPOSITORY = "repository"
ONLINE = "online"
INDEX = "proa-backup.json"

_CHUNK = 1 << 20
_WORD = r"[A-Za-z0-9][A-Za-z0-9._+-]*"
_NAME = re.compile(
    rf"server\.db|online/(retired/)?{_WORD}"
    rf"|repository/(extensions/{_WORD}/)?(metadata|targets/{_WORD})/{_WORD}"
)
_TARGET = re.compile(r".*/targets/[^/]+/([0-9a-f]{64})\.[^/]+")


@dataclass(frozen=True)
class Archive:
    """A verified backup."""

    created: datetime
    members: Mapping[str, tarfile.TarInfo]
    """Its intact files, by name."""
    damaged: tuple[str, ...]
    """The files of releases that were already damaged on the server."""
    _tar: tarfile.TarFile

    def below(self, directory: str) -> list[str]:
        """Return the names of the files in a directory and its subdirectories."""
        return [name for name in self.members if name.startswith(f"{directory}/")]

    def chunks(self, name: str) -> Iterator[bytes]:
        """Yield the content of a file."""
        file = _open(self._tar, self.members[name])
        while chunk := file.read(_CHUNK):
            yield chunk


def pack(files: Iterable[tuple[str, Path | IO[bytes] | bytes]], now: datetime) -> Iterator[bytes]:
    """Yield the bytes of an archive with these names and contents."""
    digests = {}
    for name, source in files:
        try:
            file = _readable(source)
        except FileNotFoundError:  # its release was pruned meanwhile
            continue
        digest = hashlib.sha256()
        with file:
            size = file.seek(0, os.SEEK_END)
            file.seek(0)
            yield _header(name, size, now)
            while chunk := file.read(_CHUNK):
                digest.update(chunk)
                yield chunk
        yield bytes(-size % tarfile.BLOCKSIZE)
        digests[name] = digest.hexdigest()
    index = json.dumps({"format": FORMAT, "created": now.isoformat(), "files": digests}, indent=1)
    end = bytes(-len(index) % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)
    yield _header(INDEX, len(index), now) + index.encode() + end


def _readable(source: Path | IO[bytes] | bytes) -> IO[bytes]:
    if isinstance(source, Path):
        return source.open("rb")
    return io.BytesIO(source) if isinstance(source, bytes) else source


def _header(name: str, size: int, now: datetime) -> bytes:
    member = tarfile.TarInfo(name)
    member.size = size
    member.mode = 0o600
    member.mtime = int(now.timestamp())
    return member.tobuf()


def read(path: Path) -> Iterator[bytes]:
    """Yield the content of a file."""
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK):
            yield chunk


@contextlib.contextmanager
def opened(path: Path) -> Iterator[Archive]:
    """Verify a whole backup, and yield it."""
    with contextlib.ExitStack() as stack:
        try:
            archive = _verify(stack.enter_context(tarfile.open(path, "r:")))
        except (tarfile.TarError, ValueError, KeyError, TypeError) as error:
            raise UserError(
                f"the backup is incomplete or damaged: {error}",
                hint="Use a file that `proa backup` wrote, or make a new one. Nothing was changed.",
                kind=ErrorKind.DAMAGED_BACKUP,
            ) from None
        yield archive


def _verify(tar: tarfile.TarFile) -> Archive:
    members = {member.name: member for member in tar}
    if INDEX not in members:
        raise ValueError(f"it has no {INDEX}")
    index = json.load(_open(tar, members.pop(INDEX)))
    if index["format"] != FORMAT:
        raise ValueError(f"its format {index['format']!r} needs a newer proa")
    if different := set(members) ^ {DATABASE, *index["files"]}:
        raise ValueError(f"{min(different)!r} is missing or unexpected")
    damaged = []
    for name, member in members.items():
        if not _NAME.fullmatch(name):
            raise ValueError(f"{name!r} does not belong in a backup")
        digest = hashlib.file_digest(_open(tar, member), "sha256").hexdigest()  # type: ignore[call-overload]
        if digest != index["files"][name]:
            raise ValueError(f"{name} does not match its sha256")
        if signed_digest(name) not in ("", digest):
            damaged.append(name)
    intact = {name: member for name, member in members.items() if name not in damaged}
    return Archive(
        created=datetime.fromisoformat(index["created"]),
        members=intact,
        damaged=tuple(damaged),
        _tar=tar,
    )


def signed_digest(name: str) -> str:
    """Return the sha256 in the name of a release's file, or "" for other files."""
    match = _TARGET.fullmatch(name)
    return match[1] if match else ""


def _open(tar: tarfile.TarFile, member: tarfile.TarInfo) -> IO[bytes]:
    if not member.isreg() or (file := tar.extractfile(member)) is None:
        raise ValueError(f"{member.name!r} is not a regular file")
    return file


@contextlib.contextmanager
def replacing(path: Path, chunks: Iterable[bytes], mode: int) -> Iterator[Path]:
    """Write a temporary file and yield it. It replaces ``path`` if the body succeeds."""
    with tempfiles.file(path.parent) as temporary:
        with temporary.open("wb") as file:
            for chunk in chunks:
                file.write(chunk)
            file.flush()
            os.fchmod(file.fileno(), mode)
            os.fsync(file.fileno())
        yield temporary
        temporary.replace(path)
    tempfiles.sync_directory(path.parent)


def write(path: Path, chunks: Iterable[bytes], mode: int = 0o644) -> None:
    """Replace a file atomically. Create its directory, for private files a private one."""
    path.parent.mkdir(0o755 if mode & 0o077 else 0o700, parents=True, exist_ok=True)
    with replacing(path, chunks, mode):
        pass
