"""Make a backup while the server runs."""

from __future__ import annotations

import tempfile
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import IO

from proa.server.backup import archive, database, files
from proa.server.backup.archive import DATABASE, ONLINE, Archive
from proa.server.store.database import Location, Store
from proa.wire.version import parse


@dataclass(frozen=True)
class Summary:
    """What a backup has: ``versions``, of which some may be ``incomplete``, and ``online_keys``."""

    created: datetime
    versions: tuple[str, ...]
    incomplete: tuple[str, ...]
    online_keys: bool


def stream(
    source: Location | Store,
    repository: Path,
    online_keys: Path | None,
    now: datetime,
    *,
    releases: bool,
) -> Generator[bytes, None, None]:
    """Yield the bytes of a backup. Without ``releases``, it lacks their large files."""
    # The database comes first, so that the repository has every release that it names.
    with tempfile.TemporaryDirectory(prefix="proa-backup-") as scratch:
        database.dump(source, Path(scratch, DATABASE))
        # The copy has private keys. Without a name, it cannot outlive this process.
        copy = Path(scratch, DATABASE).open("rb")  # noqa: SIM115
    with copy:
        content: list[tuple[str, Path | IO[bytes] | bytes]] = [
            (DATABASE, copy),
            *files.of_repository(repository, releases),
            *(files.of_keys(online_keys) if online_keys else ()),
        ]
        yield from archive.pack(content, now)


def save(chunks: Iterator[bytes], path: Path) -> Summary:
    """Write a backup to a private file. It replaces ``path`` only if it is complete and intact."""
    with archive.replacing(path, chunks, 0o600) as written, archive.opened(written) as backup:
        return summarize(backup)


def summarize(backup: Archive) -> Summary:
    """Return what a backup has."""
    versions, incomplete = set(), set()
    with tempfile.TemporaryDirectory(prefix="proa-backup-") as scratch:
        for part in files.unpack_metadata(backup, Path(scratch)).values():
            for path in part.targets:
                versions.add(path.partition("/")[0])
                if part.file(path).relative_to(scratch).as_posix() not in backup.members:
                    incomplete.add(path.partition("/")[0])
    ordered = tuple(sorted(versions, key=parse))
    lacking = tuple(name for name in ordered if name in incomplete)
    return Summary(backup.created, ordered, lacking, bool(backup.below(ONLINE)))
