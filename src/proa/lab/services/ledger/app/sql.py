"""Keep a ledger in PostgreSQL, MySQL, MariaDB or SQLite."""

from __future__ import annotations

import abc
import contextlib
import importlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

from proa.lab.services.ledger.app import store
from proa.lab.services.ledger.app.store import Content, Store

_ENTRY = "id BIGINT PRIMARY KEY, note VARCHAR(64) NOT NULL"
# It spreads the accounts over many pages.
_PADDING = "x" * 1000


class _Execute(Protocol):
    def __call__(self, statement: str, *values: object) -> list[Any]: ...


class _SqlStore(Store):
    """What all SQL databases share. Statements have ``?`` for their values."""

    placeholder = "%s"
    blob = "BLOB"
    begin_reading = "BEGIN"
    begin_writing = "BEGIN"
    lock_row = "FOR UPDATE"

    def __init__(self, schema: int) -> None:
        super().__init__(schema)
        self._idle: list[Any] = []

    @abc.abstractmethod
    def _connect(self) -> Any:
        """Return a new connection that commits each statement outside of a transaction."""

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def create(self) -> None:
        with self._session() as execute:
            columns = "id INT PRIMARY KEY, version INT NOT NULL, last_id BIGINT NOT NULL"
            execute(f"CREATE TABLE IF NOT EXISTS head ({columns})")
            if execute("SELECT id FROM head"):
                return
            tables = {
                "entries": _ENTRY,
                "accounts": "id INT PRIMARY KEY, balance BIGINT NOT NULL, padding TEXT",
                "ballast": f"digest VARCHAR(64) PRIMARY KEY, data {self.blob}",
            }
            for table, columns in tables.items():
                execute(f"CREATE TABLE IF NOT EXISTS {table} ({columns})")
        with self._transaction(self.begin_writing) as execute:
            execute("INSERT INTO head VALUES (1, 1, 0)")
            for account in store.ACCOUNTS:
                execute("INSERT INTO accounts VALUES (?, 0, ?)", account, _PADDING)

    def migrate(self) -> None:
        # MySQL cannot create or drop a table inside a transaction.
        with self._session() as execute:
            execute(f"CREATE TABLE IF NOT EXISTS postings ({_ENTRY})")
        with self._transaction(self.begin_writing) as execute:
            if self._head(execute, self.lock_row)[0] == 1:
                execute("INSERT INTO postings SELECT id, '' FROM entries")
                execute("UPDATE head SET version = 2")
        with self._session() as execute:
            execute("DROP TABLE IF EXISTS entries")

    def probe(self) -> None:
        with self._session() as execute:
            self.require_schema(self._head(execute)[0])
            execute(f"SELECT max(id) FROM {self.collection}")  # noqa: S608 (a constant)

    def add(self) -> int:
        with self._transaction(self.begin_writing) as execute:
            version, last_id = self._head(execute, self.lock_row)
            self.require_schema(version)
            entry = store.next_id(last_id)
            insert = f"INSERT INTO {self.collection} VALUES (?, ?)"  # noqa: S608 (a constant)
            execute(insert, entry, self.note_of(entry))
            change = (store.amount_of(entry), store.account_of(entry))
            execute("UPDATE accounts SET balance = balance + ? WHERE id = ?", *change)
            execute("UPDATE head SET last_id = ?", entry)
        return entry

    def read(self) -> Content:
        with self._transaction(self.begin_reading) as execute:
            version, last_id = self._head(execute)
            self.require_schema(version)
            notes = execute(f"SELECT id, note FROM {self.collection}")  # noqa: S608 (a constant)
            return Content(last_id, dict(notes), dict(execute("SELECT id, balance FROM accounts")))

    def add_ballast(self, digest: str, data: bytes) -> None:
        with self._session() as execute:
            execute("INSERT INTO ballast VALUES (?, ?)", digest, data)

    def ballast(self) -> Iterator[tuple[str, bytes]]:
        with self._session() as execute:
            for (digest,) in execute("SELECT digest FROM ballast"):
                ((data,),) = execute("SELECT data FROM ballast WHERE digest = ?", digest)
                yield digest, bytes(data)

    def _head(self, execute: _Execute, lock: str = "") -> tuple[int, int]:
        """Return the schema and the last ID."""
        query = f"SELECT version, last_id FROM head {lock}"  # noqa: S608 (a constant)
        ((version, last_id),) = execute(query)
        return version, last_id

    @contextlib.contextmanager
    def _transaction(self, begin: str) -> Iterator[_Execute]:
        with self._session() as execute:
            execute(begin)
            yield execute
            execute("COMMIT")

    @contextlib.contextmanager
    def _session(self) -> Iterator[_Execute]:
        """Lend a connection. After an error it is closed, which rolls its transaction back."""
        connection = self._reuse() or self._connect()

        def execute(statement: str, *values: object) -> list[Any]:
            with contextlib.closing(connection.cursor()) as cursor:
                cursor.execute(statement.replace("?", self.placeholder), values)
                return list(cursor.fetchall()) if cursor.description else []

        try:
            yield execute
        except BaseException:
            with contextlib.suppress(Exception):
                connection.close()
            raise
        self._idle.append(connection)

    def _reuse(self) -> Any:
        """Return an idle connection, or None if there is none or the server has closed it."""
        with contextlib.suppress(Exception):
            connection = self._idle.pop()
            with contextlib.closing(connection.cursor()) as cursor:
                cursor.execute("SELECT 1")
            return connection
        return None


class PostgresqlStore(_SqlStore):
    blob = "BYTEA"
    begin_reading = "BEGIN ISOLATION LEVEL REPEATABLE READ"

    def __init__(self, schema: int, host: str, password: str) -> None:
        super().__init__(schema)
        self._login = {"host": host, "user": "ledger", "password": password, "dbname": "ledger"}

    def _connect(self) -> Any:
        connection = importlib.import_module("psycopg2").connect(**self._login, connect_timeout=30)
        connection.autocommit = True
        return connection

    def engine_problems(self) -> Iterator[str]:
        relations = (
            "SELECT oid, relkind FROM pg_class WHERE relkind IN ('r', 'i')"
            " AND relnamespace = 'public'::regnamespace"
        )
        with self._session() as execute:
            # The extension disappears with the transaction, so a check changes no data.
            execute("BEGIN")
            execute("CREATE EXTENSION IF NOT EXISTS amcheck")
            for oid, kind in execute(relations):
                if kind == "i":
                    execute("SELECT bt_index_check(?, heapallindexed => true)", oid)
                else:
                    rows = execute("SELECT msg FROM verify_heapam(?, check_toast => true)", oid)
                    yield from (message for (message,) in rows)
            execute("ROLLBACK")


class MysqlStore(_SqlStore):
    blob = "LONGBLOB"
    begin_reading = "START TRANSACTION WITH CONSISTENT SNAPSHOT"

    def __init__(self, schema: int, host: str, password: str) -> None:
        super().__init__(schema)
        self._login = {"host": host, "user": "ledger", "password": password, "database": "ledger"}

    def _connect(self) -> Any:
        driver = importlib.import_module("pymysql")
        return driver.connect(**self._login, autocommit=True, binary_prefix=True)

    def engine_problems(self) -> Iterator[str]:
        with self._session() as execute:
            rows = execute(f"CHECK TABLE head, accounts, ballast, {self.collection} EXTENDED")
        yield from (f"{table}: {message}" for table, _, _, message in rows if message != "OK")


class SqliteStore(_SqlStore):
    """Connections stay open, so recent entries are only in the write-ahead log, if there is one."""

    placeholder = "?"
    begin_writing = "BEGIN IMMEDIATE"
    lock_row = ""

    def __init__(self, schema: int, directory: Path, journal: str) -> None:
        super().__init__(schema)
        self._file = directory / "ledger.db"
        self._journal = journal

    def _connect(self) -> Any:
        connection = sqlite3.connect(
            self._file, timeout=120, isolation_level=None, check_same_thread=False
        )
        connection.execute(f"PRAGMA journal_mode = {self._journal}")
        # With FULL, a power cut can bring back a deleted journal, and undo its transaction.
        connection.execute("PRAGMA synchronous = EXTRA")
        return connection

    def engine_problems(self) -> Iterator[str]:
        with self._session() as execute:
            rows = execute("PRAGMA integrity_check")
        yield from (message for (message,) in rows if message != "ok")
