"""Find SQLite's databases, keep one from changing while it is copied, and check one."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

from proa.machine.apps.data import data_paths
from proa.machine.apps.data.data_paths import DataPath
from proa.machine.apps.errors import AppError

SIDE_FILES = ("-wal", "-shm", "-journal")

_HEADER = b"SQLite format 3\0"
_SMALLEST_PAGE = 512
_LOCK_SECONDS = 30
_CHECKPOINTS = 20
_PINNED = "pinned"


def find(data_path: DataPath) -> list[Path]:
    """Return the databases in a data path, whatever their names."""
    return [
        path
        for path, status in data_paths.files(data_path)
        if stat.S_ISREG(status.st_mode) and status.st_size and not status.st_size % _SMALLEST_PAGE
        if _header(path).startswith(_HEADER)
    ]


def has_log(path: Path) -> bool:
    """Return whether a database is in WAL mode, in which a reader delays no writer."""
    return _header(path)[18:19] == b"\2"


def _header(path: Path) -> bytes:
    try:
        file = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return b""
    with os.fdopen(file, "rb") as stream:
        return stream.read(20)


@contextlib.contextmanager
def pinned(path: Path) -> Iterator[None]:
    """Keep the main file of a database complete and unchanged, by reading in a transaction.

    Another process does that, because a process loses its locks whenever it closes the file.
    """
    command = [sys.executable, "-P", "-m", __name__, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        answer = cast(IO[bytes], reader.stdout).readline().decode().strip()
        if answer != _PINNED:
            raise AppError(
                f"a database of SQLite cannot be read: {answer or 'the reader has died'}"
            )
        yield
        if reader.poll() is not None:
            raise AppError("the reader of a database of SQLite has died")


def _hold(path: Path) -> None:
    """Read in a transaction until standard input ends."""
    is_logged = has_log(path)
    try:
        with _connected(path) as reader:
            if is_logged:
                _begin_at_checkpoint(path, reader)
            else:
                _begin(reader)
            print(_PINNED, flush=True)
            sys.stdin.read()
    except sqlite3.Error as error:
        print(error)


def _begin(reader: sqlite3.Connection) -> None:
    reader.execute("BEGIN")
    reader.execute("PRAGMA schema_version").fetchall()


def _begin_at_checkpoint(path: Path, reader: sqlite3.Connection) -> None:
    """Begin to read when the main file has the whole log. No checkpoint passes a reader."""
    with _connected(path) as writer, _connected(path) as copier:
        for _ in range(_CHECKPOINTS):
            copier.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
            writer.execute("BEGIN IMMEDIATE")
            _begin(reader)
            is_busy, logged, copied = copier.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
            writer.execute("ROLLBACK")
            if not is_busy and logged == copied:
                return
            reader.execute("ROLLBACK")
            time.sleep(0.5)
    raise sqlite3.OperationalError("a transaction of the application does not end")


def damage(path: Path) -> str:
    """Return what is damaged in the *copy* of a database, or "".

    Raises :class:`AppError` if only the application can tell, as with its own collations.
    """
    try:
        with _connected(path) as connection:
            rows = [row[0] for row in connection.execute("PRAGMA integrity_check(5)")]
    except sqlite3.OperationalError as error:
        raise AppError(f"a database of SQLite cannot be checked: {error}") from None
    except sqlite3.DatabaseError as error:
        return str(error)
    return "" if rows == ["ok"] else "\n".join(rows)


def _connected(path: Path) -> contextlib.closing[sqlite3.Connection]:
    uri = f"{path.as_uri()}?mode=rw"
    connection = sqlite3.connect(uri, timeout=_LOCK_SECONDS, isolation_level=None, uri=True)
    return contextlib.closing(connection)


if __name__ == "__main__":
    _hold(Path(sys.argv[1]))
