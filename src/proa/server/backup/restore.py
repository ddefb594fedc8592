"""Restore a backup while the server is stopped."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from proa import paths
from proa.server import tempfiles
from proa.server.backup import archive, database, files
from proa.server.backup.archive import DATABASE, Archive
from proa.server.context import RequestContext, opened
from proa.server.model import stamp
from proa.server.store.database import Location, Store
from proa.server.updates import rollouts
from proa.wire.errors import ErrorKind, UserError


@dataclass(frozen=True)
class DataLocations:
    """Where a server has its data."""

    database: Location
    repository: Path
    online_keys: Path
    home: Path
    """Where the copy of a replaced PostgreSQL database is saved."""


@dataclass(frozen=True)
class Restored:
    """The result of a restore."""

    created: datetime
    old_database: Path | None
    """The copy of the database that was replaced."""
    kept_newer_repository: bool
    stopped_rollouts: tuple[str, ...]
    """The channels whose rollouts were stopped."""


def restore(
    backup: Archive, places: DataLocations, now: datetime, *, force: bool, renew: Callable[[], None]
) -> Restored:
    """Restore a verified backup. ``renew`` signs the restored repository again.

    The database is replaced last and in one step. A run that was interrupted can be repeated.
    """
    keep_as = None
    old_database = None
    if database.has_data(places.database):
        is_repeated, old_database = database.earlier_run(places.database, backup.created)
        if not is_repeated:
            keep_as = _copy_name(places, now)
            old_database = keep_as
    if keep_as and not force:
        raise UserError(
            "the server's database is not empty",
            hint="To replace it, add --force; a copy of it is kept. Nothing was changed.",
            kind=ErrorKind.WOULD_LOSE_DATA,
        )
    with tempfiles.directory() as directory:
        saved = files.unpack_metadata(backup, directory)
        files.check_same_keys(saved, places.repository)
        copy = directory / DATABASE
        archive.write(copy, backup.chunks(DATABASE), 0o600)
        Store(copy).close()  # a backup of a newer proa fails here, before anything is changed
        with files.locked(places.repository):
            newer = files.restore_repository(backup, saved, places.repository)
        files.restore_keys(backup, places.online_keys)
        renew()
        with opened(copy, places.repository) as context:
            stopped = _prepare(context, backup.created)
            with context.store.write() as db:
                database.mark_restored(db, backup.created, old_database)
        database.replace(places.database, copy, keep_as)
    return Restored(
        created=backup.created,
        old_database=old_database,
        kept_newer_repository=newer,
        stopped_rollouts=stopped,
    )


def _copy_name(places: DataLocations, now: datetime) -> Path:
    """Return a name that no earlier copy has."""
    path = places.database if isinstance(places.database, Path) else places.home / DATABASE
    while True:
        copy = path.with_name(f"{path.name}.before-restore-{now:%Y%m%d-%H%M%S}")
        if not paths.exists(copy) and not paths.exists(Path(f"{copy}-wal")):
            return copy
        now += timedelta(seconds=1)


def _prepare(context: RequestContext, created: datetime) -> tuple[str, ...]:
    """Record the restore in the backup's database, and stop its rollouts. Return their channels."""
    with context.store.write() as db:
        context.log(db, "backup", "server", f"restored the backup of {stamp(created)}")
    return tuple(rollouts.after_restore(context))
