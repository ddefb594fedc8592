"""The server's database, one SQLite file.

``machine`` has the latest state of each machine, ``event`` what machines reported, and ``activity``
what the operator should know. The tables for clusters are used by ``cluster.registry``, and
``reboot`` by ``reboots``. To change the schema, add an entry to ``MIGRATIONS``.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
import threading
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from proa.server.policy import Channel, Progress, Status
from proa.wire.errors import UserError
from proa.wire.health import Verdict
from proa.wire.omaha import DEFAULT_APP_ID, Event, EventResult, bare_app_id, describe, mask_error

DATABASE_EXIT = 9
OUR_APP = bare_app_id(DEFAULT_APP_ID)
# The setting with the URL at which machines reach the server.
URL = "url"
DEFAULT_CHANNELS = ("alpha", "beta", "stable")

# Per machine. Older events are deleted, so that a machine in a loop cannot fill the disk.
KEPT_EVENTS = 200

_log = logging.getLogger("proa.server")

# Entry N migrates the schema from version N to N+1. Never change an entry that was released.
MIGRATIONS = (
    """
    CREATE TABLE channel (
        name TEXT PRIMARY KEY,
        version TEXT,
        allow_downgrade INTEGER NOT NULL DEFAULT 0,
        changed_at TEXT NOT NULL
    ) STRICT;
    CREATE TABLE machine_group (
        name TEXT PRIMARY KEY,
        channel TEXT NOT NULL REFERENCES channel (name),
        changed_at TEXT NOT NULL
    ) STRICT;
    CREATE TABLE release (
        version TEXT PRIMARY KEY,
        first_used_at TEXT NOT NULL
    ) STRICT;
    CREATE TABLE machine (
        app_id TEXT NOT NULL,
        machine_id TEXT NOT NULL,
        alias TEXT NOT NULL,
        version TEXT NOT NULL,
        next_version TEXT NOT NULL,
        group_name TEXT NOT NULL,
        board TEXT NOT NULL,
        oem TEXT NOT NULL,
        aleph_version TEXT NOT NULL,
        boot_id TEXT NOT NULL,
        ip TEXT NOT NULL,
        status TEXT NOT NULL,
        status_version TEXT NOT NULL,
        status_since TEXT NOT NULL,
        first_seen TEXT NOT NULL,
        last_seen TEXT NOT NULL,
        PRIMARY KEY (app_id, machine_id)
    ) STRICT;
    CREATE INDEX machine_by_group ON machine (group_name, status);
    CREATE TABLE event (
        id INTEGER PRIMARY KEY,
        app_id TEXT NOT NULL,
        machine_id TEXT NOT NULL,
        at TEXT NOT NULL,
        type INTEGER NOT NULL,
        result INTEGER NOT NULL,
        errorcode INTEGER,
        version TEXT NOT NULL,
        previous_version TEXT NOT NULL,
        error_version TEXT NOT NULL,
        reason TEXT NOT NULL,
        FOREIGN KEY (app_id, machine_id) REFERENCES machine (app_id, machine_id) ON DELETE CASCADE
    ) STRICT;
    CREATE INDEX event_by_machine ON event (app_id, machine_id, id);
    CREATE TABLE activity (
        id INTEGER PRIMARY KEY,
        at TEXT NOT NULL,
        kind TEXT NOT NULL,
        subject TEXT NOT NULL,
        text TEXT NOT NULL
    ) STRICT;
    """,
    """
    CREATE TABLE setting (
        name TEXT PRIMARY KEY,
        value TEXT NOT NULL
    ) STRICT;
    CREATE TABLE cluster (
        name TEXT PRIMARY KEY,
        size INTEGER NOT NULL,
        formed INTEGER NOT NULL DEFAULT 0,
        certificate TEXT NOT NULL,
        key TEXT NOT NULL,
        created_at TEXT NOT NULL
    ) STRICT;
    CREATE TABLE join_token (
        id TEXT PRIMARY KEY,
        cluster TEXT NOT NULL REFERENCES cluster (name),
        secret TEXT NOT NULL,
        uses_left INTEGER,
        expires_at TEXT NOT NULL,
        revoked INTEGER NOT NULL DEFAULT 0
    ) STRICT;
    CREATE TABLE cluster_machine (
        cluster TEXT NOT NULL REFERENCES cluster (name),
        name TEXT NOT NULL,
        machine_id TEXT NOT NULL,
        address TEXT NOT NULL,
        public_key TEXT NOT NULL,
        member INTEGER NOT NULL DEFAULT 0,
        requests INTEGER NOT NULL,
        joined_at TEXT NOT NULL,
        last_seen TEXT NOT NULL,
        expelled INTEGER NOT NULL DEFAULT 0,
        PRIMARY KEY (cluster, name),
        UNIQUE (cluster, public_key)
    ) STRICT;
    """,
    """
    CREATE TABLE reboot (
        group_name TEXT NOT NULL,
        machine_id TEXT NOT NULL,
        since TEXT NOT NULL,
        PRIMARY KEY (group_name, machine_id)
    ) STRICT;
    ALTER TABLE machine ADD COLUMN waits_for TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE event ADD COLUMN log TEXT NOT NULL DEFAULT '';
    """,
)


@dataclass(frozen=True)
class Group:
    """Machines that follow one channel."""

    name: str
    channel: str


@dataclass(frozen=True)
class Machine:
    """The latest state of a machine. Times are UTC, like ``2026-01-02T03:04:05Z``."""

    app_id: str
    machine_id: str
    alias: str
    version: str
    next_version: str
    group_name: str
    board: str
    oem: str
    aleph_version: str
    boot_id: str
    ip: str
    status: Status
    status_version: str
    status_since: str
    first_seen: str
    last_seen: str
    waits_for: str = ""
    """Why it does not reboot into the staged version yet."""

    @property
    def progress(self) -> Progress:
        return Progress(self.status, self.status_version)


@dataclass(frozen=True)
class Failure:
    """A failed update: the version and the reason."""

    at: str
    version: str
    errorcode: int
    reason: str


@dataclass(frozen=True)
class Outcome:
    """The verdict on an update, with what was worse and what was already broken."""

    at: str
    version: str
    verdict: Verdict
    sentence: str


class Store:
    """An open database. Methods are thread-safe, and each runs in its own transaction."""

    def __init__(self, path: Path, *, create: bool = True, reading: bool = False) -> None:
        """Open the database. For ``reading``, the file keeps the schema of an older server."""
        if not create and not path.exists():
            raise UserError(
                f"there is no server database {path}",
                hint="Start `proa serve` to create it, or set its path with --db.",
                code=DATABASE_EXIT,
            )
        self._lock = threading.RLock()
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.exists() and not path.is_file():
                raise OSError(None, "Not a regular file")
            # It contains the private keys of clusters.
            path.touch(0o600)
            path.chmod(0o600)
            self._db = sqlite3.connect(
                path, timeout=10, isolation_level=None, check_same_thread=False
            )
            self._db.row_factory = sqlite3.Row
            # Readers do not wait for writers. A power cut loses no transaction.
            self._db.execute("PRAGMA journal_mode = WAL")
            self._db.execute("PRAGMA synchronous = FULL")
            if 0 < (schema := self._schema()) < len(MIGRATIONS):
                self._keep_old(path.with_name(f"{path.name}.schema-{schema}"), reading)
            self._db.execute("PRAGMA foreign_keys = ON")
            self._migrate(path)
        except OSError as error:
            raise UserError(
                f"cannot use the server database {path}: {error.strerror}",
                hint="Check --db, and run the command as the user who runs the server.",
                code=DATABASE_EXIT,
            ) from None
        except sqlite3.Error as error:
            raise UserError(
                f"cannot use the server database {path}: {error}",
                hint="Restore a backup, or move the file away and set the channels again: "
                "machines register themselves.",
                code=DATABASE_EXIT,
            ) from None

    def close(self) -> None:
        """Close the database."""
        with self._lock:
            self._db.close()

    def check(self) -> None:
        """Raise :class:`sqlite3.Error` unless the database can be written."""
        # Unused, and written even if it stays 0; an UPDATE without a change writes nothing.
        self.run("PRAGMA user_version = 0")

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the body in a transaction; roll back if it raises."""
        with self._lock:
            self._db.execute("BEGIN IMMEDIATE")
            try:
                yield
            except BaseException:
                self._db.execute("ROLLBACK")
                raise
            self._db.execute("COMMIT")

    # --- Channels and groups ---

    def channels(self) -> list[Channel]:
        """Return all channels by name."""
        rows = self.rows("SELECT name, version, allow_downgrade FROM channel ORDER BY name")
        return [_channel(row) for row in rows]

    def groups(self) -> list[Group]:
        """Return all groups by name."""
        rows = self.rows("SELECT name, channel FROM machine_group ORDER BY name")
        return [Group(row["name"], row["channel"]) for row in rows]

    def channel_of(self, track: str) -> Channel | None:
        """Return the channel of group ``track``, or the channel of that name, or None."""
        rows = self.rows(
            "SELECT c.name, c.version, c.allow_downgrade FROM machine_group g "
            "JOIN channel c ON c.name = g.channel WHERE g.name = ? "
            "UNION ALL SELECT name, version, allow_downgrade FROM channel WHERE name = ?",
            track,
            track,
        )
        return _channel(rows[0]) if rows else None

    def save_channel(self, channel: Channel, now: datetime) -> None:
        """Create or change a channel."""
        with self.transaction():
            self.save("channel", "name", **asdict(channel), changed_at=stamp(now))
            if channel.version is not None:
                self.run(
                    "INSERT INTO release (version, first_used_at) VALUES (?, ?) "
                    "ON CONFLICT DO NOTHING",
                    channel.version,
                    stamp(now),
                )
            self.add_activity("channel", channel.name, f"now points to {channel.version}", now)

    def save_group(self, group: Group, now: datetime) -> None:
        """Create or change a group. Its channel must exist."""
        with self.transaction():
            self.save("machine_group", "name", **asdict(group), changed_at=stamp(now))
            self.add_activity("group", group.name, f"now follows {group.channel}", now)

    def group_sizes(self) -> dict[str, int]:
        """Return the number of machines in each group that has any."""
        rows = self.rows("SELECT group_name, count(*) AS size FROM machine GROUP BY group_name")
        return {row["group_name"]: row["size"] for row in rows}

    # --- Machines ---

    def machines(self) -> list[Machine]:
        """Return all machines, by group, alias and id."""
        rows = self.rows("SELECT * FROM machine ORDER BY group_name, alias, machine_id")
        return [_machine(row) for row in rows]

    def machine(self, app_id: str, machine_id: str) -> Machine | None:
        """Return a machine, or None if it never contacted the server."""
        rows = self.rows(
            "SELECT * FROM machine WHERE app_id = ? AND machine_id = ?", app_id, machine_id
        )
        return _machine(rows[0]) if rows else None

    def save_machine(self, machine: Machine) -> None:
        """Add or replace a machine."""
        self.save("machine", "app_id, machine_id", **asdict(machine))

    def remove_machine(self, machine: Machine) -> None:
        """Delete a machine with its events and its permission to reboot."""
        self.run(
            "DELETE FROM machine WHERE app_id = ? AND machine_id = ?",
            machine.app_id,
            machine.machine_id,
        )
        self.run("DELETE FROM reboot WHERE machine_id = ?", machine.machine_id)

    def add_event(self, machine: Machine, event: Event, version: str, now: datetime) -> None:
        """Store an event of a machine. ``version`` is the version that it refers to, if known.

        Only the latest log is kept.
        """
        if event.log:
            self.run(
                "UPDATE event SET log = '' WHERE app_id = ? AND machine_id = ? AND log != ''",
                machine.app_id,
                machine.machine_id,
            )
        self.save(
            "event",
            app_id=machine.app_id,
            machine_id=machine.machine_id,
            at=stamp(now),
            type=event.type,
            result=event.result,
            errorcode=None if event.errorcode is None else mask_error(event.errorcode),
            version=machine.version,
            previous_version=event.previous_version or "",
            error_version=version,
            reason=event.reason or "",
            log=event.log or "",
        )
        self.run(
            "DELETE FROM event WHERE app_id = ?1 AND machine_id = ?2 AND id <= (SELECT id FROM "
            "event WHERE app_id = ?1 AND machine_id = ?2 ORDER BY id DESC LIMIT 1 OFFSET ?3)",
            machine.app_id,
            machine.machine_id,
            KEPT_EVENTS,
        )

    def last_failure(self, machine: Machine) -> Failure | None:
        """Return the last failed update of a machine."""
        rows = self.rows(
            "SELECT at, error_version, errorcode, reason FROM event WHERE app_id = ? AND "
            "machine_id = ? AND result = 0 ORDER BY id DESC LIMIT 1",
            machine.app_id,
            machine.machine_id,
        )
        for at, version, errorcode, reason in rows:
            return Failure(at, version, errorcode or 0, reason or describe(errorcode or 0))
        return None

    def last_outcome(self, machine: Machine) -> Outcome | None:
        """Return the verdict on the last version that a machine has tried."""
        rows = self.rows(
            "SELECT at, version, error_version, result, reason FROM event WHERE app_id = ? AND "
            "machine_id = ? AND (result = 2 OR errorcode = 44 OR errorcode = 40 AND reason != '') "
            "ORDER BY id DESC LIMIT 1",
            machine.app_id,
            machine.machine_id,
        )
        for at, version, tried, result, reason in rows:
            if result == EventResult.SUCCESS_REBOOT:
                return Outcome(at, version, Verdict.GOOD, reason)
            bad = result == EventResult.ERROR
            return Outcome(at, tried, Verdict.BAD if bad else Verdict.INCONCLUSIVE, reason)
        return None

    def last_log(self, machine: Machine) -> tuple[Failure, str] | None:
        """Return the last update of a machine that did not succeed, if it has a log."""
        rows = self.rows(
            "SELECT at, error_version, errorcode, reason, log FROM event WHERE app_id = ? AND "
            "machine_id = ? AND (result = 0 OR log != '') ORDER BY id DESC LIMIT 1",
            machine.app_id,
            machine.machine_id,
        )
        for at, version, code, reason, log in rows:
            if log:
                return Failure(at, version, code or 0, reason or describe(code or 0)), log
        return None

    def add_activity(self, kind: str, subject: str, text: str, now: datetime) -> None:
        """Add an entry to the activity log."""
        self.save("activity", at=stamp(now), kind=kind, subject=subject, text=text)

    # --- Settings ---

    def setting(self, name: str) -> str | None:
        """Return a setting of the server, or None if it is not set."""
        rows = self.rows("SELECT value FROM setting WHERE name = ?", name)
        return str(rows[0]["value"]) if rows else None

    def save_setting(self, name: str, value: str) -> None:
        """Set a setting of the server."""
        self.save("setting", "name", name=name, value=value)

    # --- SQLite ---

    def rows(self, sql: str, *values: Any) -> list[sqlite3.Row]:
        """Return the rows that a query finds."""
        with self._lock:
            return self._db.execute(sql, values).fetchall()

    def run(self, sql: str, *values: Any) -> None:
        """Run a statement."""
        with self._lock:
            self._db.execute(sql, values)

    def save(self, table: str, key: str = "", /, **row: Any) -> None:
        """Insert a row. If there is one with the same ``key`` columns, replace its values."""
        columns, marks = ", ".join(row), ", ".join("?" * len(row))
        sql = f"INSERT INTO {table} ({columns}) VALUES ({marks})"  # noqa: S608 - our own names
        if key:
            sets = ", ".join(f"{column} = excluded.{column}" for column in row)
            sql += f" ON CONFLICT ({key}) DO UPDATE SET {sets}"
        self.run(sql, *row.values())

    def _schema(self) -> int:
        exists = self.rows("SELECT 1 FROM sqlite_schema WHERE name = 'schema_version'")
        rows = self.rows("SELECT version FROM schema_version") if exists else []
        return rows[0]["version"] if rows else 0

    def _keep_old(self, backup: Path, reading: bool) -> None:
        """Keep a database for the older server: continue with a copy, or make a ``backup``."""
        if not reading:
            backup.touch(0o600)
        copy = sqlite3.connect("" if reading else backup, isolation_level=None)
        copy.row_factory = sqlite3.Row
        self._db.backup(copy)
        if reading:
            self._db, copy = copy, self._db
        else:
            _log.warning("Upgrading the database. The previous proa can use its copy %s.", backup)
        copy.close()

    def _migrate(self, path: Path) -> None:
        with self.transaction():
            self.run("CREATE TABLE IF NOT EXISTS schema_version (version INTEGER NOT NULL) STRICT")
            version = self._schema()
            if version > len(MIGRATIONS):
                raise UserError(
                    f"the server database {path} belongs to a newer proa (schema {version})",
                    hint="Upgrade proa on this host.",
                    code=DATABASE_EXIT,
                )
            for migration in MIGRATIONS[version:]:
                # executescript would commit the transaction.
                for statement in migration.split(";"):
                    self.run(statement)
            if version < len(MIGRATIONS):
                self.run("DELETE FROM schema_version")
                self.run("INSERT INTO schema_version VALUES (?)", len(MIGRATIONS))
            # Older servers can use a database with more indexes, so this is no migration.
            self.run(
                "CREATE INDEX IF NOT EXISTS event_by_error ON event (error_version, errorcode)"
            )
            if version == 0:
                for name in DEFAULT_CHANNELS:
                    self.save("channel", name=name, changed_at="")
                    self.save("machine_group", name=name, channel=name, changed_at="")


def stamp(moment: datetime) -> str:
    """Return a time as stored in the database: UTC, whole seconds, sortable as text."""
    return moment.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _channel(row: sqlite3.Row) -> Channel:
    return Channel(row["name"], row["version"], bool(row["allow_downgrade"]))


def _machine(row: sqlite3.Row) -> Machine:
    return Machine(**{**dict(row), "status": Status(row["status"])})
