"""Copy the database to a file in SQLite's format, and replace it with such a file."""

from __future__ import annotations

import contextlib
import hashlib
import json
import sqlite3
from datetime import datetime
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import Connection

from proa import paths
from proa.server import tempfiles
from proa.server.backup import archive
from proa.server.store import database, settings, sqlite, tables
from proa.server.store.database import WAIT_SECONDS, Location, Store
from proa.server.store.errors import RESTORE, Damaged, Unavailable
from proa.wire.errors import ErrorKind, UserError

# A server fills these when it starts for the first time.
_DEFAULTS = {"schema_version", "setting", "channel", "machine_group", "sqlite_sequence"}
_DEFAULTS |= {"login_link", "login_limit"}
_BATCH = 2000
_RESTORED = "restored"
_OTHER_CLIENTS = """
    SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND usesysid IS NOT NULL
"""


def dump(source: Location | Store, target: Path) -> None:
    """Copy one state of a database to the new file ``target``. The source is not changed."""
    if isinstance(source, Path):
        _dump_sqlite(source, target)
    elif isinstance(source, str):
        with contextlib.closing(Store(source, reading=True, as_is=True)) as store:
            dump(store, target)
    elif source.path:
        _dump_sqlite(source.path, target)
    else:
        with source.read() as old:
            _check_schema(source.name, database.schema_of(old))
            _dump_rows(old, target)


def _check_schema(name: str, schema: int | None) -> None:
    if schema is None:
        raise Unavailable(f"the server database {name} is empty", f"Check --db. {RESTORE}")
    if schema != tables.SCHEMA:
        age = "an older" if schema < tables.SCHEMA else "a newer"
        message = f"the server database {name} belongs to {age} proa (schema {schema})"
        raise Unavailable(message, "Make the backup with that proa, or after `proa login`.")


def _dump_sqlite(source: Path, target: Path) -> None:
    # Not through Store, which would upgrade the schema of an older server.
    if not paths.is_file(source):
        hint = "Set its path with --db, or run `proa login URL`."
        raise Unavailable(f"there is no server database {source}", hint)
    if cause := sqlite.loss(source):
        raise Damaged(str(source), cause)
    target.touch(0o600)
    try:
        with (
            contextlib.closing(sqlite.connect(source, WAIT_SECONDS)) as old,
            contextlib.closing(sqlite3.connect(target)) as new,
        ):
            old.backup(new)
            if (result := new.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
                raise Damaged(str(source), f"it is damaged: {result}")
            if not new.execute("SELECT version FROM schema_version").fetchone():
                raise Damaged(str(source), "it was emptied")
    except sqlite3.Error as error:
        raise Unavailable(f"cannot copy the server database {source}: {error}") from None


def _dump_rows(old: Connection, target: Path) -> None:
    with contextlib.closing(Store(target)) as copy, copy.write() as new:
        _replace_rows(old, new)


def _replace_rows(old: Connection, new: Connection) -> None:
    """Copy all rows between databases with today's schema. The old one may have lost tables."""
    present = database.table_names(old)
    copied = list(tables.metadata.sorted_tables)
    copied.remove(tables.schema_version)
    for table in reversed(copied):
        new.execute(table.delete())
    for table in copied:
        if table.name in present:
            result = old.execute(table.select().execution_options(yield_per=_BATCH))
            for rows in result.mappings().partitions():
                new.execute(table.insert(), [dict(row) for row in rows])


def has_data(location: Location) -> bool:
    """Return whether a database has more than the defaults. Raise an error if it is in use."""
    if isinstance(location, Path):
        return _file_has_data(location)
    with contextlib.closing(Store(location, as_is=True)) as store, store.read() as db:
        if db.exec_driver_sql(_OTHER_CLIENTS).scalar_one():
            raise _in_use(store.name)
        filled = (sa.table(name) for name in database.table_names(db) - _DEFAULTS)
        queries = (sa.select(sa.literal(1)).select_from(table).limit(1) for table in filled)
        try:
            return any(db.execute(query).first() for query in queries)
        except sa.exc.DBAPIError:
            db.rollback()
            return True  # it is damaged, but its data may be recoverable


def _file_has_data(path: Path) -> bool:
    if sqlite.has_server(path):
        raise _in_use(str(path))
    if sqlite.loss(path):
        return sqlite.has_log(path)
    try:
        with contextlib.closing(sqlite3.connect(path, timeout=0.2)) as db:
            # With a write-ahead log, this fails while another process has the database open.
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            db.execute("BEGIN EXCLUSIVE")
            names = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            filled = (name for (name,) in names if name not in _DEFAULTS)
            queries = (f'SELECT 1 FROM "{table}" LIMIT 1' for table in filled)  # noqa: S608
            return any(db.execute(query).fetchone() for query in queries)
    except sqlite3.Error as error:
        if error.sqlite_errorname.startswith("SQLITE_BUSY"):
            raise _in_use(str(path)) from None
        return True  # it is damaged, but its data may be recoverable


def _in_use(name: str) -> UserError:
    return UserError(
        f"the database {name} is in use",
        hint="Stop the server, on all nodes, and repeat the command. Nothing was changed.",
        kind=ErrorKind.LOCKED,
    )


def mark_restored(db: Connection, created: datetime, old_database: Path | None) -> None:
    """Record the content of a database that is about to be restored, for :func:`earlier_run`."""
    mark = {
        "created": created.isoformat(),
        "digest": _digest(db),
        "old_database": str(old_database.absolute()) if old_database else None,
    }
    settings.save(db, _RESTORED, json.dumps(mark))


def earlier_run(location: Location, created: datetime) -> tuple[bool, Path | None]:
    """Return whether a database was restored from this backup, and has not changed since.

    If so, also return the copy that was kept of its predecessor.
    """
    with (
        contextlib.suppress(Unavailable),  # a damaged database is no result of a restore
        contextlib.closing(Store(location, create=False, as_is=True)) as store,
        store.read() as db,
    ):
        mark = json.loads(settings.get(db, _RESTORED) or "{}")
        if mark.get("created") == created.isoformat() and mark["digest"] == _digest(db):
            return True, Path(mark["old_database"]) if mark["old_database"] else None
    return False, None


def _digest(db: Connection) -> str:
    digest = hashlib.sha256()
    for table in tables.metadata.sorted_tables:
        query = table.select().order_by(*table.primary_key)
        if table is tables.setting:
            query = query.where(table.c.name != _RESTORED)
        for row in db.execute(query.execution_options(yield_per=_BATCH)):
            digest.update(repr(tuple(row)).encode())
    return digest.hexdigest()


def replace(location: Location, source: Path, keep_as: Path | None) -> None:
    """Replace a database with the closed one in ``source``, after saving it as ``keep_as``."""
    if isinstance(location, Path):
        _replace_file(location.resolve(), source, keep_as)
        return
    if keep_as:
        _keep_postgresql(location, keep_as)
    with (
        contextlib.closing(Store(location, as_is=True)) as store,
        contextlib.closing(Store(source)) as saved,
        saved.read() as old,
        store.write() as new,
    ):
        if database.schema_of(new) != tables.SCHEMA or _lacks_tables(new):
            tables.metadata.drop_all(new)
            database.create_tables(new)
        _replace_rows(old, new)
        _advance_sequences(new)


def _lacks_tables(db: Connection) -> bool:
    return database.table_names(db) != set(tables.metadata.tables)


def _keep_postgresql(url: str, path: Path) -> None:
    with contextlib.closing(Store(url, as_is=True)) as store, store.read() as db:
        has_schema = database.schema_of(db) is not None
    # This upgrades an older schema, because only today's can be copied.
    with (
        contextlib.closing(Store(url, as_is=not has_schema)) as store,
        tempfiles.directory() as directory,
    ):
        try:
            with store.read() as old:
                _dump_rows(old, directory / archive.DATABASE)
        except Unavailable as error:
            hint = "Restore into a new, empty database. This one was not replaced."
            raise Unavailable(f"cannot keep a copy of {store.name}: {error}", hint) from None
        archive.write(path, archive.read(directory / archive.DATABASE), 0o600)


def _replace_file(path: Path, source: Path, keep_as: Path | None) -> None:
    """Replace a file in one step, so that a server never finds it missing, and starts empty."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with archive.replacing(path, archive.read(source), 0o600):
        for suffix in ("-wal", ""):
            if keep_as and paths.exists(old := Path(f"{path}{suffix}")):
                _keep_file(old, Path(f"{keep_as}{suffix}"))
        # The old write-ahead log must never be applied to the new file.
        for suffix in ("-wal", "-shm"):
            Path(f"{path}{suffix}").unlink(missing_ok=True)
        tempfiles.sync_directory(path.parent)


def _keep_file(path: Path, copy: Path) -> None:
    try:
        copy.hardlink_to(path)
    except OSError:  # the file system has no links
        archive.write(copy, archive.read(path), 0o600)


def _advance_sequences(db: Connection) -> None:
    """Let PostgreSQL number new rows after the restored ones."""
    for table in tables.metadata.sorted_tables:
        if (column := table.autoincrement_column) is not None:
            sequence = sa.func.pg_get_serial_sequence(table.name, column.name)
            following = sa.func.coalesce(sa.func.max(column), 0) + 1
            db.execute(sa.select(sa.func.setval(sequence, following, False)))
