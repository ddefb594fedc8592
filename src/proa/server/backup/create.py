"""Make a backup while the server runs."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import IO

from proa.server import tempfiles
from proa.server.backup import archive, database, earlier_releases, files, replacement
from proa.server.backup.archive import DATABASE, ONLINE, Archive
from proa.server.store.database import Location, Store
from proa.wire.errors import ErrorKind, UserError
from proa.wire.version import parse


@dataclass(frozen=True)
class BackupSummary:
    """What a backup contains."""

    created: datetime
    versions: tuple[str, ...]
    incomplete: tuple[str, ...]
    """The versions that lack some of their files."""
    online_keys: bool
    """Whether it has the online keys."""


def stream(
    source: Location | Store,
    repository: Path,
    online_keys: Path | None,
    now: datetime,
    *,
    releases: bool,
) -> Generator[bytes]:
    """Yield the bytes of a backup. Without ``releases``, it lacks their large files."""
    # The database comes first, so that the repository has every release that it names.
    with tempfiles.directory() as directory:
        database.dump(source, directory / DATABASE)
        # The copy has private keys. Without a name, it cannot outlive this process.
        copy = (directory / DATABASE).open("rb")
    with copy:
        content: list[tuple[str, Path | IO[bytes] | bytes]] = [
            (DATABASE, copy),
            *files.of_repository(repository, releases),
            *(files.of_keys(online_keys) if online_keys else ()),
        ]
        yield from archive.pack(content, now)


def save(chunks: Iterator[bytes], path: Path, *, force: bool = False) -> BackupSummary:
    """Write a backup to a private file. It replaces ``path`` only if it is complete and intact.

    Without ``force``, it replaces only an earlier backup of the same server, or another file.
    """
    earlier_releases.remove_unfinished(path.parent)
    with archive.replacing(path, chunks, 0o600) as written, archive.opened(written) as backup:
        if not force and (reason_to_keep := replacement.reason_to_keep(path, written)):
            raise UserError(
                f"{path} {reason_to_keep}",
                hint="If the server has lost data, restore this file. Otherwise, check --db and "
                "--repo, choose another name, or add --force. Nothing was changed.",
                kind=ErrorKind.WOULD_LOSE_DATA,
            )
        return summarize(backup)


def summarize(backup: Archive) -> BackupSummary:
    """Return what a backup has."""
    versions = set()
    incomplete = set()
    with tempfiles.directory() as directory:
        for part in files.unpack_metadata(backup, directory).values():
            for path in part.targets:
                versions.add(path.partition("/")[0])
                if part.file(path).relative_to(directory).as_posix() not in backup.members:
                    incomplete.add(path.partition("/")[0])
    ordered = tuple(sorted(versions, key=parse))
    lacking = tuple(name for name in ordered if name in incomplete)
    return BackupSummary(
        created=backup.created,
        versions=ordered,
        incomplete=lacking,
        online_keys=bool(backup.below(ONLINE)),
    )
