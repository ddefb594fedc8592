"""Restore a backup while the server is stopped."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from proa.server.backup import archive, database, files
from proa.server.backup.archive import DATABASE, Archive
from proa.server.fleet import context, rollouts
from proa.server.fleet.context import Fleet
from proa.server.model import stamp
from proa.server.store.database import Location
from proa.wire.errors import UserError

NOT_EMPTY_EXIT = 5


@dataclass(frozen=True)
class Places:
    """Where a server has its data. A replaced PostgreSQL database is saved in ``home``."""

    database: Location
    repository: Path
    online_keys: Path
    home: Path


@dataclass(frozen=True)
class Restored:
    """The result of a restore. ``old_database`` is the copy of the database that was replaced."""

    created: datetime
    old_database: Path | None
    kept_newer_repository: bool
    stopped_rollouts: tuple[str, ...]


def restore(backup: Archive, places: Places, now: datetime, *, force: bool) -> Restored:
    """Restore a verified backup. The database comes last, so an interrupted run can be repeated."""
    keep_as = _copy_name(places, now) if database.has_data(places.database) else None
    if keep_as and not force:
        raise UserError(
            "the server's database is not empty",
            hint="To replace it, add --force; a copy of it is kept. Nothing was changed.",
            code=NOT_EMPTY_EXIT,
        )
    with tempfile.TemporaryDirectory(prefix="proa-restore-") as scratch:
        saved = files.unpack_metadata(backup, Path(scratch))
        files.check_same_keys(saved, places.repository)
        archive.write(Path(scratch, DATABASE), backup.chunks(DATABASE), 0o600)
        with context.opened(Path(scratch, DATABASE), places.repository) as fleet:
            stopped = _prepare(fleet, backup.created)
        with files.locked(places.repository):
            newer = files.restore_repository(backup, saved, places.repository)
        files.restore_keys(backup, places.online_keys)
        database.replace(places.database, Path(scratch, DATABASE), keep_as)
    return Restored(backup.created, keep_as, newer, stopped)


def _copy_name(places: Places, now: datetime) -> Path:
    path = places.database if isinstance(places.database, Path) else places.home / DATABASE
    return path.with_name(f"{path.name}.before-restore-{now:%Y%m%d-%H%M%S}")


def _prepare(fleet: Fleet, created: datetime) -> tuple[str, ...]:
    """Record the restore in the backup's database, and stop its rollouts. Return their channels."""
    with fleet.store.write() as db:
        fleet.log(db, "backup", "server", f"restored the backup of {stamp(created)}")
    return tuple(rollouts.after_restore(fleet))
