"""Copy the database to a file in SQLite's format, and replace it with such a file."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.backup import archive
from proa.server.store import tables
from proa.server.store.database import WAIT_SECONDS, Location, Store, Unavailable
from proa.wire.errors import UserError

IN_USE_EXIT = 6
# A server fills these when it starts for the first time.
_DEFAULTS = {"schema_version", "setting", "channel", "machine_group", "sqlite_sequence"}
_DEFAULTS |= {"login_link", "login_limit"}
_BATCH = 2000
_OTHER_CLIENTS = """
    SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND usesysid IS NOT NULL
"""


def dump(source: Location | Store, target: Path) -> None:
    """Copy one state of a database to the new file ``target``. The source is not changed."""
    if isinstance(source, Path):
        _dump_sqlite(source, target)
    elif isinstance(source, str):
        with contextlib.closing(Store(source, create=False, reading=True)) as store:
            dump(store, target)
    elif source.path:
        _dump_sqlite(source.path, target)
    else:
        with contextlib.closing(Store(target)) as copy, copy.write() as new, source.read() as old:
            _replace_rows(old, new)


def _dump_sqlite(source: Path, target: Path) -> None:
    # Not through Store, which would upgrade the schema of an older server.
    if not source.is_file():
        hint = "Set its path with --db, or run `proa login URL`."
        raise Unavailable(f"there is no server database {source}", hint)
    target.touch(0o600)
    try:
        with (
            contextlib.closing(sqlite3.connect(source, WAIT_SECONDS)) as old,
            contextlib.closing(sqlite3.connect(target)) as new,
        ):
            old.backup(new)
            if (result := new.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
                raise sqlite3.DatabaseError(f"it is damaged: {result}")
    except sqlite3.Error as error:
        raise Unavailable(f"cannot copy the server database {source}: {error}") from None


def _replace_rows(old: Connection, new: Connection) -> None:
    for table in reversed(tables.metadata.sorted_tables):
        new.execute(table.delete())
    for table in tables.metadata.sorted_tables:
        result = old.execute(table.select().execution_options(yield_per=_BATCH))
        for rows in result.mappings().partitions():
            new.execute(table.insert(), [dict(row) for row in rows])


def has_data(location: Location) -> bool:
    """Return whether a database has more than the defaults. Raise an error if it is in use."""
    if isinstance(location, Path):
        return location.exists() and _file_has_data(location)
    with contextlib.closing(Store(location)) as store, store.read() as db:
        if db.exec_driver_sql(_OTHER_CLIENTS).scalar_one():
            raise _in_use(store.name)
        filled = (t for t in tables.metadata.sorted_tables if t.name not in _DEFAULTS)
        return any(db.execute(table.select().limit(1)).first() for table in filled)


def _file_has_data(path: Path) -> bool:
    try:
        with contextlib.closing(sqlite3.connect(path, timeout=0.2)) as db:
            # With a write-ahead log, this fails while another process has the database open.
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            db.execute("BEGIN EXCLUSIVE")
            names = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            filled = (name for (name,) in names if name not in _DEFAULTS)
            return any(db.execute(f'SELECT 1 FROM "{n}" LIMIT 1').fetchone() for n in filled)  # noqa: S608
    except sqlite3.Error as error:
        if error.sqlite_errorname.startswith("SQLITE_BUSY"):
            raise _in_use(str(path)) from None
        return True  # it is damaged, but its data may be recoverable


def _in_use(name: str) -> UserError:
    return UserError(
        f"the database {name} is in use",
        hint="Stop the server, on all nodes, and repeat the command. Nothing was changed.",
        code=IN_USE_EXIT,
    )


def replace(location: Location, source: Path, keep_as: Path | None) -> None:
    """Replace a database with the closed one in ``source``, after saving it as ``keep_as``."""
    if isinstance(location, Path):
        _replace_file(location, archive.read(source), keep_as)
        return
    with contextlib.closing(Store(location)) as store, contextlib.closing(Store(source)) as saved:
        if keep_as:
            dump(store, keep_as)
        with saved.read() as old, store.write() as new:
            _replace_rows(old, new)
            _advance_sequences(new)


def _replace_file(path: Path, chunks: Iterable[bytes], keep_as: Path | None) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with archive.replacing(path, chunks, 0o600):
        # The old write-ahead log must never be applied to the new file.
        for suffix in ("-shm", "-wal", ""):
            if keep_as and (old := Path(f"{path}{suffix}")).exists():
                old.rename(f"{keep_as}{suffix}")
            elif suffix:
                Path(f"{path}{suffix}").unlink(missing_ok=True)


def _advance_sequences(db: Connection) -> None:
    """Let PostgreSQL number new rows after the restored ones."""
    for table in tables.metadata.sorted_tables:
        if (column := table.autoincrement_column) is not None:
            sequence = sa.func.pg_get_serial_sequence(table.name, column.name)
            following = sa.func.coalesce(sa.func.max(column), 0) + 1
            db.execute(sa.select(sa.func.setval(sequence, following, False)))
