"""The ledger notices what tests rely on it to notice, in the stores that need no server."""

import contextlib
import shutil
import sqlite3
import threading

import pytest

from proa.lab.services import ledger
from proa.lab.services.ledger.app import files, sql, web

STORES = {
    "files": files.FileStore,
    "sqlite": lambda schema, directory: sql.SqliteStore(schema, directory, "DELETE"),
    "sqlite-wal": lambda schema, directory: sql.SqliteStore(schema, directory, "WAL"),
}


@contextlib.contextmanager
def serving(name, directory, schema=1):
    store = STORES[name](schema, directory)
    with contextlib.nullcontext() if name == "files" else contextlib.closing(store):
        store.create()
        if schema == 2:
            store.migrate()
        with web.Server(("127.0.0.1", 0), store) as server:
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            try:
                yield ledger.Client(ledger.Endpoint("ledger", server.server_address[1], tls=False))
            finally:
                server.shutdown()


@pytest.mark.parametrize("name", STORES)
def test_the_migration_keeps_all_entries_and_breaks_the_old_revision(name, tmp_path):
    with serving(name, tmp_path) as old:
        old.fill(1)
        with ledger.Writer(old.server) as writer:
            assert old.check()["megabytes"] == 1
        assert writer.failures == []
        with serving(name, tmp_path, schema=2) as new:
            assert new.entries() == writer.ids() != set()
            new.add()
            assert new.check()["schema"] == 2
        for request in (old.schema, old.add, old.check):
            with pytest.raises(OSError, match="the data has schema 2"):
                request()


def test_a_lost_row_fails_the_check(tmp_path):
    with serving("sqlite", tmp_path) as client:
        first, _ = client.add(), client.add()
        with contextlib.closing(sqlite3.connect(tmp_path / "ledger.db")) as database, database:
            database.execute("DELETE FROM entries WHERE id = ?", [first])
        with pytest.raises(OSError, match="its entries add up to"):
            client.check()


def test_files_from_different_moments_fail_the_check(tmp_path):
    with serving("files", tmp_path) as client:
        shutil.copy(tmp_path / "head.json", tmp_path / "earlier")
        client.add()
        shutil.copy(tmp_path / "earlier", tmp_path / "head.json")
        with pytest.raises(OSError, match="but the head has 0"):
            client.check()


def test_a_crash_after_the_commit_of_a_file_loses_nothing(tmp_path):
    with serving("files", tmp_path) as client:
        entry = client.add()
        (tmp_path / f"entries/{entry}").unlink()
        assert client.entries() == {entry}
        assert client.check()["entries"] == 1


@pytest.mark.parametrize(
    ("store", "database", "mount"),
    [
        ("postgresql", "", "db:/var/lib/postgresql/data"),
        ("postgresql", "postgres:18", "db:/var/lib/postgresql"),
        ("mysql", "mysql:9", "db:/var/lib/mysql"),
        ("redis", "", "db:/data"),
        ("mongodb", "", "db:/data/db"),
    ],
)
def test_a_database_keeps_its_data_in_a_named_volume(store, database, mount):
    document = ledger.compose(store, str, database=database)
    assert document["services"]["db"]["volumes"] == [mount]
    assert list(document["volumes"]) == ["db"]
