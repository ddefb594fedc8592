"""Detect that the database is damaged, before a machine or a backup needs the damaged part."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.store import database, settings, sqlite, tables
from proa.server.store.database import Store
from proa.server.store.errors import Damaged, Unavailable

_DAMAGE = "damage"


def damage(store: Store) -> str:
    """Return what a check has found wrong with the database, or "". This reads one row."""
    if store.damage:
        return store.damage
    try:
        with store.read() as db:
            return settings.get(db, _DAMAGE) or ""
    except Damaged as error:
        return error.cause


def verify(store: Store, db: Connection) -> None:
    """Raise :class:`Unavailable` if the tables have changed, or damage is known. This is fast."""
    schema = database.schema_of(db)
    if schema and schema != tables.SCHEMA:
        cause = f"another proa has changed its schema from {tables.SCHEMA} to {schema}"
        hint = "Restart the server with the same proa as the other commands and nodes."
        raise Unavailable(f"cannot use the server database {store.name}: {cause}", hint)
    if cause := store.damage or _loss(db) or settings.get(db, _DAMAGE) or "":
        raise Damaged(store.name, cause)


def check(store: Store) -> None:
    """Read every page, and raise :class:`Damaged` if one is. Other processes learn the result."""
    # Only the slower check compares indexes with tables, so only it can withdraw a finding.
    pragma = "integrity_check" if damage(store) else "quick_check"
    try:
        with store.read() as db:
            cause = _loss(db)
            if not cause:
                cause = _check_file(store.path, pragma) if store.path else _read_tables(db)
    except Damaged as error:
        cause = error.cause
    store.damage = cause
    with contextlib.suppress(Unavailable), store.write() as db:  # the damage may prevent this
        if cause != (settings.get(db, _DAMAGE) or ""):
            settings.save(db, _DAMAGE, cause)
    if store.damage:
        raise Damaged(store.name, store.damage)


def _loss(db: Connection) -> str:
    if database.schema_of(db) is None:
        return "it was emptied"
    missing = set(tables.metadata.tables) - database.table_names(db)
    return f"the table {min(missing)} is missing" if missing else ""


def _check_file(path: Path, pragma: str) -> str:
    if cause := sqlite.loss(path):
        return cause
    try:
        # A connection of the pool would find the pages in its cache.
        with contextlib.closing(sqlite.connect(path, database.WAIT_SECONDS)) as driver:
            (result,) = driver.execute(f"PRAGMA {pragma}(1)").fetchone()
    except sqlite3.Error as error:
        if not sqlite.is_damage(error):
            raise Unavailable(f"cannot check the server database {path}: {error}") from None
        result = str(error)
    return "" if result == "ok" else f"a page is damaged ({result.splitlines()[-1]})"


def _read_tables(db: Connection) -> str:
    """Let PostgreSQL read each row. It raises an error at a damaged page."""
    for table in tables.metadata.sorted_tables:
        whole_row = sa.literal_column(f'"{table.name}".*', sa.Text)
        db.execute(sa.select(sa.func.count(whole_row)).select_from(table))
    return ""
