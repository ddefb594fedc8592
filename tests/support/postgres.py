"""Run Debian's PostgreSQL on loopback. `proa test` installs it."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psycopg

from proa.server.store.database import Store
from proa.testbed.machines.machine import free_port


class Postgres:
    """A server with its files in ``directory``. With ``primary``, it is that one's standby."""

    def __init__(self, directory: Path, primary: Postgres | None = None) -> None:
        self.port = free_port()
        self._data, self._numbers, self._process = directory / "data", itertools.count(), None
        self._programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        self._as = {"cwd": directory}
        if os.geteuid() == 0:  # which PostgreSQL refuses
            shutil.chown(directory, "postgres")
            self._as["user"] = "postgres"
        init = [self._programs / "initdb", "--no-sync", "-A", "trust", "-U", "proa", "-E", "UTF8"]
        if primary:
            init = [self._programs / "pg_basebackup", "--no-sync", "-c", "fast", "-R"]
            init += ["-d", primary.url("postgres"), "-D"]
        subprocess.run([*init, self._data], check=True, capture_output=True, **self._as)

    def start(self) -> None:
        options = ["-D", self._data, "-p", str(self.port), "-h", "127.0.0.1", "-k", ""]
        options += ["-c", "autovacuum=off"]  # it would visit the database of every earlier test
        command = [self._programs / "postgres", *options]
        self._process = subprocess.Popen(command, stderr=subprocess.DEVNULL, **self._as)
        deadline = time.monotonic() + 120
        while True:
            try:
                return psycopg.connect(self.url("postgres")).close()
            except psycopg.OperationalError:
                assert self._process.poll() is None and time.monotonic() < deadline
                time.sleep(0.05)

    def stop(self) -> None:
        """Stop at once, as in a crash."""
        if self._process and self._process.poll() is None:
            self._process.send_signal(signal.SIGQUIT)  # unlike pg_ctl, this needs no disk
            self._process.wait()

    def promote(self) -> None:
        """Turn a standby into a primary."""
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute("SELECT pg_promote()")

    def demote(self) -> None:
        """Let a stopped primary start as a standby."""
        (self._data / "standby.signal").touch()

    def url(self, database: str) -> str:
        return f"postgresql://proa:secret@127.0.0.1:{self.port}/{database}"

    def new_database(self, options: str = "") -> str:
        """Create an empty database, and return its URL."""
        name = f"test{next(self._numbers)}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name} {options}")
        return self.url(name)

    def new_database_with_tables(self) -> str:
        """Create the database of a new server, and return its URL. A copy is faster than Store."""
        return self.new_database(f"TEMPLATE {self._template} STRATEGY FILE_COPY")

    @functools.cached_property
    def _template(self) -> str:
        url = self.new_database()
        Store(url).close()
        return url.rpartition("/")[2]


@contextlib.contextmanager
def running(primary: Postgres | None = None) -> Iterator[Postgres]:
    """Run a server during the ``with`` block. Its files are in memory."""
    with tempfile.TemporaryDirectory(prefix="proa-postgres-", dir="/dev/shm") as directory:
        server = Postgres(Path(directory), primary)
        try:
            server.start()
            yield server
        finally:
            server.stop()
