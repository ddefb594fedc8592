"""Create and open a database in an SQLite file."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import time
from collections.abc import Callable
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy import Connection
from sqlalchemy.exc import OperationalError

from proa import file_locks, paths
from proa.server import tempfiles
from proa.server.store.errors import Damaged, Unavailable


def prepare(path: Path, fill: Callable[[Connection], None] | None) -> None:
    """Make sure that a private file with content exists. ``fill`` creates a new database."""
    try:
        with contextlib.suppress(FileNotFoundError):
            path.stat()  # exists() would hide a loop of symbolic links
        if not paths.exists(path) and not has_log(path):
            if fill is None:
                hint = (
                    "Start `proa serve` to create it, set its path with --db, "
                    "or run `proa login URL`."
                )
                raise Unavailable(f"there is no server database {path}", hint)
            _create(path.resolve(), fill)
        if paths.exists(path) and not paths.is_file(path):
            raise OSError(None, "Not a regular file")
        # SQLite would take it for a new database, and delete its write-ahead log.
        if cause := loss(path):
            raise Damaged(str(path), cause)
        # It contains the private keys of clusters. Opening it here would end this process's locks.
        if path.stat().st_mode & 0o777 != 0o600:
            path.chmod(0o600)
    except OSError as error:
        hint = "Check --db, and run the command as the user who runs the server."
        message = f"cannot use the server database {path}: {error.strerror}"
        raise Unavailable(message, hint) from None


def has_log(path: Path) -> bool:
    """Return whether a database has a write-ahead log with content."""
    try:
        return Path(f"{os.path.realpath(path)}-wal").stat().st_size > 0
    except FileNotFoundError:
        return False


def loss(path: Path, inode: int | None = None) -> str:
    """Say how the file of a database was lost, or return "". It was opened with ``inode``."""
    try:
        info = path.stat()
    except FileNotFoundError:
        return "the file was deleted"
    if inode not in (None, info.st_ino):
        return "the file was replaced while it was in use"
    return "" if info.st_size else "the file is empty"


def _create(path: Path, fill: Callable[[Connection], None]) -> None:
    """Create a database in one step, so that an empty file is never a new one."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.closing(sqlite3.connect(":memory:")) as memory:
        with sa.create_engine("sqlite://", creator=lambda: memory).begin() as db:
            fill(db)
        content = memory.serialize()
    with tempfiles.file(path.parent) as new, new.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
        try:
            path.hardlink_to(new)
        except OSError:  # another process was faster, or the file system has no links
            if not paths.exists(path):
                new.rename(path)
    tempfiles.sync_directory(path.parent)


def connect(path: Path, timeout: float) -> sqlite3.Connection:
    """Connect to an existing file. It is never created."""
    address = f"{path.absolute().as_uri()}?mode=rw"
    return sqlite3.connect(
        address, timeout=timeout, isolation_level=None, check_same_thread=False, uri=True
    )


def engine(path: Path, timeout: float) -> sa.Engine:
    """Return the pool of connections to a file."""

    def configured() -> sqlite3.Connection:
        driver = connect(path, timeout)
        try:
            _use_log(driver, timeout)
            driver.execute("PRAGMA synchronous = FULL")  # a power cut loses no transaction
            driver.execute("PRAGMA foreign_keys = ON")
            # Each update check changes another page, and fewer checkpoints write them faster.
            driver.execute("PRAGMA wal_autocheckpoint = 4000")
        except sqlite3.Error:
            driver.close()
            raise
        return driver

    # A connection loses its cache when another one writes, so the last one is used again.
    return sa.create_engine(
        "sqlite://", creator=configured, poolclass=sa.QueuePool, pool_use_lifo=True
    )


def _use_log(driver: sqlite3.Connection, timeout: float) -> None:
    """Turn on the write-ahead log, with which readers do not wait for writers.

    This changes a new or restored file, and SQLite ignores the connection's timeout for that.
    """
    deadline = time.monotonic() + timeout
    while True:
        try:
            driver.execute("PRAGMA journal_mode = WAL")
            return
        except sqlite3.OperationalError as error:
            if _code(error) != sqlite3.SQLITE_BUSY or time.monotonic() > deadline:
                raise
        time.sleep(0.01)


def _code(error: BaseException | None) -> int:
    """Return SQLite's primary result code, or 0."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def is_damage(error: BaseException | None) -> bool:
    """Return whether an error of the driver means that the file is damaged."""
    return _code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def exclude_others(db: Connection) -> bool:
    """Lock the file until the connection is closed. Return False if another one has it open."""
    try:
        for statement in (
            "PRAGMA busy_timeout = 0",
            "PRAGMA locking_mode = EXCLUSIVE",
            "BEGIN EXCLUSIVE",
            "COMMIT",
        ):
            db.exec_driver_sql(statement)
    except OperationalError as error:
        if _code(error.orig) != sqlite3.SQLITE_BUSY:
            raise
        return False
    return True


def has_server(path: Path) -> bool:
    """Return whether a server runs, even if its file was lost meanwhile."""
    if not paths.exists(_lock_file(path)):
        return False
    with contextlib.closing(FirstServer(path)) as lock:
        return not lock.acquire()


def _lock_file(path: Path) -> Path:
    return Path(f"{path.resolve()}.lock")


class FirstServer:
    """A lock that one of the servers of a file holds until it ends."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(_lock_file(path), os.O_RDWR | os.O_CREAT, 0o600)

    def acquire(self) -> bool:
        """Return whether this process has the lock now."""
        return file_locks.lock(self._descriptor, timeout=0)

    def close(self) -> None:
        os.close(self._descriptor)
