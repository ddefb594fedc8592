"""Snapshots expire, never fill the disk, and stay while they are needed."""

import shutil
import sqlite3
import subprocess
import threading
from collections import namedtuple
from dataclasses import replace

import pytest

from proa.machine.apps import trial
from proa.machine.apps.data import snapshots, unshare
from proa.machine.apps.data.capture import Capture, Limits, TooCostly
from proa.machine.apps.data.data_paths import DataPath
from proa.machine.apps.data.mirror import Signature
from proa.machine.apps.data.snapshots import Snapshot
from proa.machine.apps.databases import sqlite
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.store import App
from proa.machine.system.machine import System

DAY = 24 * 3600
NOW = 100 * DAY
Usage = namedtuple("Usage", "total free")


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Usage(100 << 20, 50 << 20))
    app = App(System(root=tmp_path, now=lambda: NOW), "shop")
    app.change_state(current=1)
    return app


def take(app, age, reason="before-deployment"):
    with snapshots.scratch(app) as snapshot_id:
        snapshots.make_room(app, snapshot_id, 0, app.directory)
        snapshot = Snapshot(id=snapshot_id, time=NOW - age, revision=1, reason=reason, places=())
        snapshots.save(app, snapshot)
    return snapshot


def test_only_the_last_three_of_a_week_stay(app):
    kept = [take(app, days * DAY) for days in (6, 5, 4, 3)][1:]
    snapshots.expire(app.system)
    assert snapshots.read_all(app) == kept
    snapshots.expire(replace(app.system, now=lambda: NOW + 3.5 * DAY))
    assert snapshots.read_all(app) == kept[-1:]


def test_attempts_at_a_repair_do_not_push_out_the_snapshot_of_the_deployment(app):
    wanted = take(app, 9)
    for age, reason in enumerate(["after-failure", "before-rollback"] * 2):
        take(app, age, reason)
    snapshots.expire(app.system)
    assert wanted in snapshots.read_all(app)


def test_no_snapshot_makes_way_in_vain(app):
    kept = take(app, 1)
    assert not snapshots.free_space(app, 1)
    assert snapshots.read_all(app) == [kept]


def test_the_oldest_ones_go_until_the_disk_has_room(app, monkeypatch):
    kept = [take(app, age) for age in (3, 2, 1)][-1:]

    def usage(_path):
        return Usage(100, 25 - 10 * len(snapshots.read_all(app)))

    monkeypatch.setattr(shutil, "disk_usage", usage)
    assert len(snapshots.expire(app.system)) == 2
    assert snapshots.read_all(app) == kept


def test_what_is_needed_stays_and_leftovers_go(app):
    promised, sent = take(app, 9 * DAY), take(app, 8 * DAY)
    app.write(snapshots.PENDING_RESTORE, promised.id)
    leftover = snapshots.directory(app, "killed")
    leftover.mkdir()
    with snapshots.in_use(app, sent), snapshots.scratch(app) as begun:
        snapshots.expire(app.system)
        assert snapshots.directory(app, begun).exists()
    assert snapshots.read_all(app) == [promised, sent]
    assert len(list(leftover.parent.iterdir())) == 2


def test_a_copy_on_a_data_disk_goes_with_its_snapshot(app, tmp_path):
    (tmp_path / "disk").mkdir()
    with snapshots.scratch(app) as snapshot_id:
        snapshots.make_room(app, snapshot_id, 0, tmp_path / "disk").write_text("copy")
        assert len(list(tmp_path.glob("disk/.proa-snapshots/*/data"))) == 1
    assert list(tmp_path.glob("disk/*/*")) == []


def test_a_snapshot_leaves_out_what_does_not_fit(app, tmp_path, monkeypatch):
    monkeypatch.setattr("proa.machine.apps.data.mirror.clone", lambda *_: False)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Usage(10 << 20, 3 << 20))
    wanted = []
    for name, megabytes in (("media", 2), ("db", 1)):
        (tmp_path / name).write_bytes(b"x" * (megabytes << 20))
        wanted.append(DataPath(kind="path", name=name, path=str(tmp_path / name), is_file=True))
    with snapshots.scratch(app) as snapshot_id:
        capture = Capture(app, snapshot_id, wanted, Limits(60, 5))
        assert (capture.places, capture.left_out) == ((wanted[1],), (wanted[0],))
        monkeypatch.setattr(shutil, "disk_usage", lambda _: Usage(10 << 20, 1 << 20))
        with pytest.raises(TooCostly, match="no room"):
            capture.prepare()


def test_only_the_logs_of_an_active_database_get_their_own_blocks(app, tmp_path):
    def file(size, days):
        return Signature(1, size, (NOW - days * DAY) * 10**9, 0, False, True)

    index = {
        "wal/written": file(1 << 20, 0),
        "wal/recycled": file(2 << 20, 9),
        "base/table": file(1 << 30, 0),
        "uploads/photo": file(5_000_001, 0),
        "archive/old": file(1 << 20, 9),
    }
    assert unshare.logs(index, NOW) == ["wal/written", "wal/recycled"]
    log = tmp_path / "log"
    log.write_bytes(bytes(range(256)) * 8192)
    before = (log.read_bytes(), log.stat().st_mtime_ns)
    unshare.run(tmp_path, {"log": file(2 << 20, 0)}, NOW)
    assert (log.read_bytes(), log.stat().st_mtime_ns) == before


def test_a_failed_clean_up_still_ends_the_trial(app):
    class Failing:
        def remove_others(self):
            raise AppError("device or resource busy")

    notes = []
    app.change_state(trial=1)
    trial._finish(app, Failing(), Reporter(progress=print, note=notes.append))
    assert app.state().trial == 0
    assert "cannot clean up" in notes[0]


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_a_pinned_database_of_sqlite_is_whole_under_writes(tmp_path, journal):
    path = tmp_path / "any name"
    writer = sqlite3.connect(path, timeout=60, isolation_level=None, check_same_thread=False)
    writer.executescript(
        f"PRAGMA journal_mode={journal}; PRAGMA synchronous=OFF; PRAGMA wal_autocheckpoint=5;"
        "CREATE TABLE t (a PRIMARY KEY)"
    )
    written = []
    stop = threading.Event()

    def write():
        while not stop.wait(0.001):
            written.append(writer.execute("INSERT INTO t VALUES (randomblob(900))").lastrowid)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for _ in range(3):
            acknowledged = len(written)
            with sqlite.pinned(path):
                subprocess.run(["sh", "-c", 'sleep 0.05; cp "$0" "$0.copy"', path], check=True)
            assert sqlite.damage(path.with_suffix(".copy")) == ""
            with sqlite._connected(path.with_suffix(".copy")) as copy:
                assert copy.execute("SELECT count(*) FROM t").fetchone()[0] >= acknowledged
    finally:
        stop.set()
        thread.join()
        writer.close()
    # Only now, because this process loses the writer's locks when it closes the file.
    assert path in sqlite.find(DataPath(kind="", name="", path=str(tmp_path)))
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(b"damage" * 2000)
    assert sqlite.damage(path)
