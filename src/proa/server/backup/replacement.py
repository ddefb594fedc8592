"""Decide whether a new backup may replace a file. That file may be all that is left of a server."""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import tarfile
from pathlib import Path

from proa import paths
from proa.server import tempfiles
from proa.server.backup import earlier_releases
from proa.server.backup.archive import DATABASE, REPOSITORY
from proa.server.repository.metadata import TIMESTAMP
from proa.server.store.settings import DATABASE_ID


def reason_to_keep(old: Path, new: Path) -> str:
    """Say what would be lost if the backup ``new`` replaced ``old``, or return ""."""
    with tempfiles.directory() as directory:
        old_database = directory / "old.db"
        new_database = directory / "new.db"
        had_repository = _unpack(old, old_database)
        if not paths.exists(old_database):
            return ""
        has_repository = _unpack(new, new_database)
        if not _is_same(old_database, new_database):
            return "is the backup of another database"
    if had_repository and not has_repository:
        return "has a repository, and the new backup has none"
    return ""


def _unpack(backup: Path, database: Path) -> bool:
    """Unpack the database as far as the file has one. Return whether it has a repository."""
    with (
        contextlib.suppress(FileNotFoundError, tarfile.TarError),
        tarfile.open(backup, "r:") as tar,
    ):
        for member in tar:
            if member.name == f"{REPOSITORY}/metadata/{TIMESTAMP}":
                return True
            if member.name == DATABASE and (content := tar.extractfile(member)):
                with database.open("wb") as file:
                    shutil.copyfileobj(content, file)
    return False


def _is_same(old: Path, new: Path) -> bool:
    """Return whether two files are states of one database, or ``old`` is of no use."""
    with contextlib.closing(sqlite3.connect(new)) as db:
        try:
            db.execute("ATTACH ? AS old", (str(old),))
            old_id = _identity(db, "old")
            new_id = _identity(db, "main")
            return old_id == new_id if old_id and new_id else earlier_releases.is_same_database(db)
        except sqlite3.DatabaseError:  # the new one was checked
            return True


def _identity(db: sqlite3.Connection, schema: str) -> str:
    if "setting" not in earlier_releases.table_names(db, schema):
        return ""
    query = f"SELECT value FROM {schema}.setting WHERE name = ?"  # noqa: S608
    row = db.execute(query, (DATABASE_ID,)).fetchone()
    return str(row[0]) if row else ""
