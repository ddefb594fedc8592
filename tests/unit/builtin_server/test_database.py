"""The server's database returns with a release that has failed."""

import contextlib
import shutil
import sqlite3

import pytest

from proa.builtin_server import database
from proa.machine.update.state import AvoidedVersion, Candidate, UpdaterState
from proa.server.store.database import Store
from proa.server.store.tables import SCHEMA

AVOIDED = {"1.1.0": AvoidedVersion(0, "")}


def schema_of(path):
    with contextlib.closing(sqlite3.connect(path)) as db:
        return db.execute("SELECT version FROM schema_version").fetchone()[0]


@pytest.fixture
def home(tmp_path, monkeypatch):
    """Return the files after 1.1.0 has upgraded the database, and was killed."""
    live = tmp_path / "live"
    Store(live / "server.db").close()
    with monkeypatch.context() as patch:
        patch.setattr(database, "SCHEMA", SCHEMA + 1)
        patch.setattr("proa.server.store.tables.SCHEMA", SCHEMA + 1)
        database.prepare(live, "1.1.0", UpdaterState())
        with contextlib.closing(Store(live / "server.db")) as store:
            with store.write() as db:
                db.exec_driver_sql("CREATE TABLE only_in_the_log (x)")
            return shutil.copytree(live, tmp_path / "killed")


@pytest.mark.parametrize(
    "state",
    [UpdaterState(failed=AVOIDED), UpdaterState(candidate=Candidate("1.1.0", "b", "1.0.0", 0))],
    ids=["after the verdict", "before it"],
)
def test_after_a_failed_trial_the_old_server_has_its_database(home, state):
    for _start in range(2):
        database.prepare(home, "1.0.0", state)
        Store(home / "server.db").close()
    assert schema_of(home / "server.db.undone") == SCHEMA + 1


def test_a_rollback_by_hand_brings_no_old_tokens_back(home, capsys):
    database.prepare(home, "1.0.0", UpdaterState(held=AVOIDED))
    assert schema_of(home / "server.db") == SCHEMA + 1
    assert f"server.db.schema-{SCHEMA}" in capsys.readouterr().out
