"""Test the server's database."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from proa.server import store
from proa.server.policy import Channel, Status
from proa.server.store import MIGRATIONS, Group, Machine, Store
from proa.wire.errors import UserError
from proa.wire.omaha import Event

NOW = datetime(2026, 1, 2, 3, 4, 5, 6, tzinfo=UTC)
MACHINE = Machine(
    app_id="app",
    machine_id="m1",
    alias="web-1",
    version="1.0.0",
    next_version="",
    group_name="web",
    board="amd64-usr",
    oem="",
    aleph_version="1.0.0",
    boot_id="b",
    ip="10.0.0.1",
    status=Status.CURRENT,
    status_version="1.0.0",
    status_since="2026-01-02T03:04:05Z",
    first_seen="2026-01-02T03:04:05Z",
    last_seen="2026-01-02T03:04:05Z",
)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Store]:
    with closing(Store(tmp_path / "new" / "server.db")) as db:
        yield db


def test_a_new_database_has_the_default_channels_without_versions(database: Store) -> None:
    assert database.channels() == [Channel("alpha"), Channel("beta"), Channel("stable")]
    assert database.groups() == [Group(n, n) for n in ("alpha", "beta", "stable")]
    assert database.machines() == []


def test_a_group_follows_its_channel(database: Store) -> None:
    database.save_channel(Channel("beta", "1.1.0", allow_downgrade=True), NOW)
    database.save_group(Group("web", "beta"), NOW)
    assert database.channel_of("web") == Channel("beta", "1.1.0", True)


def test_a_group_takes_precedence_over_a_channel_of_the_same_name(database: Store) -> None:
    database.save_channel(Channel("beta", "1.1.0"), NOW)
    database.save_group(Group("alpha", "beta"), NOW)
    assert database.channel_of("alpha") == Channel("beta", "1.1.0")


def test_an_unknown_group_follows_the_channel_of_its_name_if_any(database: Store) -> None:
    database.save_channel(Channel("canary", "1.1.0"), NOW)
    assert database.channel_of("canary") == Channel("canary", "1.1.0")
    assert database.channel_of("nobody") is None
    assert database.channel_of("'; DROP TABLE channel; --") is None


def test_a_group_cannot_follow_a_missing_channel(database: Store) -> None:
    with pytest.raises(sqlite3.IntegrityError):
        database.save_group(Group("web", "nowhere"), NOW)
    assert database.channel_of("web") is None


def test_data_survives_closing(tmp_path: Path) -> None:
    path = tmp_path / "server.db"
    with closing(Store(path)) as db:
        db.save_channel(Channel("alpha", "1.1.0"), NOW)
        db.save_machine(MACHINE)
        db.add_event(MACHINE, Event(3, 0, 0x1000002C, reason="sad"), "1.1.0", NOW)
    with closing(Store(path)) as db:
        assert db.channel_of("alpha") == Channel("alpha", "1.1.0")
        assert db.machines() == [MACHINE]
        failure = db.last_failure(MACHINE)
        assert failure == store.Failure("2026-01-02T03:04:05Z", "1.1.0", 44, "sad")


def test_saving_a_machine_again_replaces_its_row(database: Store) -> None:
    database.save_machine(MACHINE)
    later = replace(MACHINE, version="1.1.0", status=Status.STAGED)
    database.save_machine(later)
    assert database.machines() == [later]
    assert database.machine("app", "m1") == later
    assert database.machine("app", "m2") is None


def test_the_latest_failure_is_returned(database: Store) -> None:
    database.save_machine(MACHINE)
    assert database.last_failure(MACHINE) is None
    for number in range(3):
        database.add_event(MACHINE, Event(3, 0, reason=str(number)), "1.1.0", NOW)
    database.add_event(MACHINE, Event(13, 1), "1.1.0", NOW)
    failure = database.last_failure(MACHINE)
    assert failure is not None and failure.reason == "2"


def test_a_machine_in_a_loop_does_not_fill_the_disk(database: Store, tmp_path: Path) -> None:
    other = replace(MACHINE, machine_id="m2")
    for machine in (MACHINE, other):
        database.save_machine(machine)
    database.add_event(other, Event(3, 0, reason="kept"), "1.1.0", NOW)
    for number in range(store.KEPT_EVENTS + 50):
        database.add_event(MACHINE, Event(3, 0, reason=str(number)), "1.1.0", NOW)
    with closing(sqlite3.connect(tmp_path / "new" / "server.db")) as db:
        count = db.execute("SELECT count(*) FROM event WHERE machine_id = 'm1'").fetchone()
    assert count == (store.KEPT_EVENTS,)
    assert database.last_failure(other) is not None


def test_a_failed_transaction_is_rolled_back(database: Store) -> None:
    def save_and_fail() -> None:
        with database.transaction():
            database.save_machine(MACHINE)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        save_and_fail()
    assert database.machines() == []


def test_reopening_does_not_migrate_again(tmp_path: Path) -> None:
    path = tmp_path / "server.db"
    for _ in range(2):
        with closing(Store(path)) as db:
            assert len(db.channels()) == 3
    with closing(sqlite3.connect(path)) as raw:
        rows = raw.execute("SELECT version FROM schema_version").fetchall()
    assert rows == [(len(store.MIGRATIONS),)]


def test_a_database_of_a_newer_proa_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "server.db"
    Store(path).close()
    with closing(sqlite3.connect(path)) as raw, raw:
        raw.execute("UPDATE schema_version SET version = 99")
    with pytest.raises(UserError, match=r"newer proa \(schema 99\)"):
        Store(path)


def test_a_file_that_is_not_a_database_is_rejected_and_kept(tmp_path: Path) -> None:
    path = tmp_path / "server.db"
    path.write_text("precious notes" * 100)
    with pytest.raises(UserError, match="cannot use the server database") as caught:
        Store(path)
    assert caught.value.code == store.DATABASE_EXIT
    assert path.read_text() == "precious notes" * 100


def test_reading_does_not_create_a_database(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no server database"):
        Store(tmp_path / "server.db", create=False)
    assert not (tmp_path / "server.db").exists()


def test_an_older_server_keeps_a_database_that_it_can_open(tmp_path, monkeypatch):
    path = tmp_path / "server.db"

    def open_as_old_server(file):
        with monkeypatch.context() as patch:
            patch.setattr("proa.server.store.MIGRATIONS", MIGRATIONS[:1])
            with contextlib.closing(Store(file)) as old:
                assert len(old.channels()) == 3

    open_as_old_server(path)
    Store(path, reading=True).close()
    open_as_old_server(path)
    Store(path).close()
    assert (tmp_path / "server.db.schema-1").stat().st_mode & 0o777 == 0o600
    open_as_old_server(tmp_path / "server.db.schema-1")
