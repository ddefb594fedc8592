"""Run the ledger: ``serve`` it on port 8080, only ``migrate`` it, or be a ``worker`` that writes.

STORE    where the ledger is: in /data, or in the server DATABASE_HOST with DATABASE_PASSWORD
SCHEMA   1 or 2. With 2, each command first migrates the data, and schema 1 cannot read it any more
FAULT    what happens after that: crash (exit with 1), error (answer 500), or hang (do nothing)
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from proa.lab.services.ledger.app import files, mongodb, redis, sql, web
from proa.lab.services.ledger.app.store import Store

_DATA = Path("/data")
_START_TIMEOUT = 600
_STOP_TIMEOUT = 2
_WORKER_PAUSE = 0.2


def main() -> None:
    parser = argparse.ArgumentParser(prog="ledger")
    parser.add_argument("command", choices=("serve", "migrate", "worker"))
    command = parser.parse_args().command
    fault = os.environ.get("FAULT", "")
    if fault not in ("", "crash", "error", "hang"):
        sys.exit(f"unknown FAULT: {fault}")
    stopping = _watch_signals()
    store = _open(os.environ["STORE"], int(os.environ.get("SCHEMA", "1")))
    _wait_for_database(store)
    if store.schema == 2:
        store.migrate()
        print("the data has schema 2", file=sys.stderr)
    if fault == "crash":
        sys.exit("this revision has FAULT=crash")
    if command == "migrate":
        return
    if fault == "hang":
        threading.Event().wait()
    elif command == "worker":
        _work(store)
    else:
        with web.Server(("", 8080), store, is_broken=fault == "error") as server:
            stopping.append(server.shutdown)
            server.serve_forever(poll_interval=0.05)


def _watch_signals() -> list[Callable[[], None]]:
    """Exit on SIGTERM, even inside a driver. Return a list for functions that stop more gently."""
    stopping: list[Callable[[], None]] = []
    signals = (signal.SIGINT, signal.SIGTERM)

    def watch() -> None:
        number = signal.sigwait(signals)
        for stop in stopping:
            stop()
            time.sleep(_STOP_TIMEOUT)
        os._exit(128 + number)

    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    threading.Thread(target=watch, daemon=True).start()
    return stopping


def _open(name: str, schema: int) -> Store:
    host = os.environ.get("DATABASE_HOST", "db")
    password = os.environ.get("DATABASE_PASSWORD", "")
    match name:
        case "postgresql":
            return sql.PostgresqlStore(schema, host, password)
        case "mysql" | "mariadb":
            return sql.MysqlStore(schema, host, password)
        case "sqlite":
            return sql.SqliteStore(schema, _DATA, "DELETE")
        case "sqlite-wal":
            return sql.SqliteStore(schema, _DATA, "WAL")
        case "redis":
            return redis.RedisStore(schema, host)
        case "files":
            return files.FileStore(schema, _DATA)
        case "mongodb":
            return mongodb.MongodbStore(schema, host)
    sys.exit(f"unknown STORE: {name}")


def _wait_for_database(store: Store) -> None:
    """Wait until the store has a ledger. Like most applications, create one if it is empty."""
    end = time.monotonic() + _START_TIMEOUT
    reported = ""
    while time.monotonic() < end:
        try:
            store.create()
        except Exception as error:
            if str(error) != reported:
                reported = str(error)
                print(f"waiting for the database: {reported}", file=sys.stderr)
            time.sleep(0.2)
        else:
            return
    sys.exit("the database is not available")


def _work(store: Store) -> None:
    """Add entries, and print the ID of each one that is durable."""
    while True:
        try:
            sys.stdout.write(f"{store.add()}\n")
            sys.stdout.flush()
        except Exception as error:
            print(f"cannot add an entry: {error}", file=sys.stderr)
        time.sleep(_WORKER_PAUSE)


if __name__ == "__main__":
    main()
