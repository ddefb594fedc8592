"""Copy a project's files into one temporary file, from which each machine gets what it lacks.

Every file is read. Its size and its times cannot prove that it is unchanged, and the owner may edit
it while later machines still wait for their turn.
"""

from __future__ import annotations

import base64
import hashlib
import os
import stat
import tarfile
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, NamedTuple

from proa.wire import apps

_CHUNK = 1 << 20
_ID_BYTES = 18
_TYPES = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
}


class Entry(NamedTuple):
    """A file, a directory or a link."""

    name: str
    status: os.stat_result
    content: str
    """The hash of a file, or the target of a link."""
    offset: int
    size: int
    id: str
    """A hash of all that a machine gets of it, and of the directories above it."""


@dataclass(frozen=True)
class Spool:
    """The files of a project, as they were when they were read."""

    file: Path
    entries: Sequence[Entry] = field(repr=False)
    """Each directory comes before what it contains."""
    compose_files: tuple[str, ...]
    """Their names among the entries."""
    env_files: tuple[str, ...] = ()

    @property
    def file_count(self) -> int:
        return len(self.entries)

    @property
    def digest(self) -> str:
        """A hash of the names, modes and content. Owners differ between checkouts."""
        # In a checkout, the group's right to write comes from each person's umask.
        rows = [(e.name, e.status.st_mode & ~stat.S_IWGRP, e.content) for e in self.entries]
        return hashlib.sha256(ascii(rows).encode()).hexdigest()

    def write_all(self, stream: IO[bytes]) -> None:
        """Write a tar archive with all entries."""
        self._write(stream, self.entries)

    def write_changes(self, stream: IO[bytes], kept: Collection[str]) -> None:
        """Write what a machine needs that has the entries with these IDs."""
        present = set(kept)
        added = [entry for entry in self.entries if entry.id not in present]
        removed = present.difference(entry.id for entry in self.entries)
        changes = apps.FileChanges(tuple(removed), tuple(entry.id for entry in added))
        stream.write(apps.dump_file_changes(changes))
        self._write(stream, added)

    def _write(self, stream: IO[bytes], entries: Iterable[Entry]) -> None:
        with (
            self.file.open("rb") as contents,
            tarfile.open(fileobj=stream, mode="w:gz", compresslevel=1) as archive,
        ):
            for entry in entries:
                contents.seek(entry.offset)
                archive.addfile(_header(entry), contents)


def fill(file: Path, root: Path, found: Mapping[str, os.stat_result]) -> list[Entry]:
    """Copy the files with these absolute paths. Their names become relative to ``root``."""
    prefix = f"{str(root).removesuffix('/')}/"
    entries = []
    ids = {"": ""}
    with file.open("wb", buffering=_CHUNK) as contents:
        end = 0
        for path, status in sorted(found.items()):
            name = path.removeprefix(prefix)
            content = ""
            size = 0
            if stat.S_ISREG(status.st_mode):
                content, size = _copy(path, contents)
            elif stat.S_ISLNK(status.st_mode):
                content = str(Path(path).readlink())
            parent = ids[name.rpartition("/")[0]]
            facts = (parent, name, status.st_mode, status.st_uid, status.st_gid, content)
            digest = hashlib.sha256(ascii(facts).encode()).digest()
            ids[name] = base64.b64encode(digest[:_ID_BYTES]).decode()
            entries.append(Entry(name, status, content, end, size, ids[name]))
            end += size
    return entries


def _copy(path: str, target: IO[bytes]) -> tuple[str, int]:
    """Append a file to ``target``. Return the hash and the size of what was written."""
    digest = hashlib.sha256()
    size = 0
    descriptor = os.open(path, os.O_RDONLY)  # much faster than Path.open for small files
    try:
        while data := os.read(descriptor, _CHUNK):
            digest.update(data)
            size += target.write(data)
    finally:
        os.close(descriptor)
    return digest.hexdigest(), size


def _header(entry: Entry) -> tarfile.TarInfo:
    header = tarfile.TarInfo(entry.name)
    header.type = _TYPES[stat.S_IFMT(entry.status.st_mode)]
    header.mode = stat.S_IMODE(entry.status.st_mode)
    header.uid = entry.status.st_uid
    header.gid = entry.status.st_gid
    header.size = entry.size
    header.linkname = entry.content if header.issym() else ""
    return header
