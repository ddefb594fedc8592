"""A copy that has left never runs, and one that may have left waits for the other machines."""

import json
import os
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from proa.machine.apps import containers, departure, health_keys, images, standby, summary, trial
from proa.machine.apps.backup import nightly, record, restore
from proa.machine.apps.containers import Container
from proa.machine.apps.data import boot, data_paths, protection
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.move import offer, protocol
from proa.machine.apps.move import record as moves
from proa.machine.apps.move import tasks as move_tasks
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import proxy
from proa.machine.fleet import HAS_CONNECTED, MAP, NETDEV, exchange, links, store
from proa.machine.system.machine import Completed, System
from proa.machine.upkeep import takeover
from proa.wire import app_backups, health
from proa.wire.app_report import AppHealth, WarningKind
from proa.wire.apps import Action, Task
from proa.wire.findings import Finding, Role, State
from proa.wire.fleet_map import Copy, FleetMap, Peer

OWN = store.WITHOUT_FLEET
PEERS = {
    OWN: Peer(address="198.19.0.1", public_key="", endpoints=("192.0.2.1",)),
    "web-2": Peer(address="198.19.0.2", public_key="", endpoints=("192.0.2.2",)),
}
QUIET = Reporter(progress=lambda _: None, note=lambda _: None)


@pytest.fixture
def commands():
    return []


@pytest.fixture
def app(tmp_path, commands, monkeypatch):
    """A database with backups, whose container ran when the power was cut."""
    clock = [0.0]

    def run(command, *_):
        commands.append(" ".join(command))
        return Completed(0, "/docker\n" if "docker-root" in command[0] else "")

    def sleep(seconds):
        clock[0] += seconds

    db = App(System(root=tmp_path, run=run, sleep=sleep, monotonic=lambda: clock[0]), "db")
    mount = {"type": "bind", "source": str(db.data), "target": "/data"}
    db.save(Revision(number=1, model={"services": {"db": {"volumes": [mount]}}}, verdict="good"))
    db.change_state(current=1, highest=1, deploy_keys=("ssh-ed25519 AAAA",))
    db.add_keys(app_backups.as_keys("/backups", {}))
    container = {
        "ID": "1",
        "State": {"Running": True, "Pid": 7, "ExitCode": 0, "StartedAt": "then"},
        "Config": {"Labels": {"com.docker.compose.project": "db"}},
        "HasBeenStartedBefore": True,
        "HasBeenManuallyStopped": False,
    }
    files = {
        "/docker/containers/1/config.v2.json": json.dumps(container),
        NETDEV: "",
        HAS_CONNECTED: "",
        "/var/lib/proa/apps/db/data/table": "rows",
    }
    for name, text in files.items():
        db.system.path(name).parent.mkdir(parents=True, exist_ok=True)
        db.system.path(name).write_text(text)
    os.utime(db.data / "table", (100, 100))
    merge(db, FleetMap(machines=PEERS))
    monkeypatch.setattr(containers, "find", lambda _: [Container(id="1", name="1", service="db")])
    monkeypatch.setattr(containers, "remove", lambda *_: commands.append("remove"))
    monkeypatch.setattr(data_paths, "_volumes", lambda *_: [])
    monkeypatch.setattr(proxy, "sync", lambda *_, **__: None)
    return db


def merge(app, change):
    store.change(app.system, lambda _: change)


def move(app, at=0):
    merge(app, FleetMap(apps={"db": {OWN: Copy(epoch=1, moved_to="web-2", moved_at=at)}}))


def remove_machine(app):
    merge(app, FleetMap(machines={OWN: replace(PEERS[OWN], serial=2, is_removed=True)}))


def docker_would_start(app):
    boot.hold(app.system)
    text = app.system.text("/docker/containers/1/config.v2.json")
    return json.loads(text)["HasBeenStartedBefore"]


@pytest.mark.parametrize("leave", [move, remove_machine])
def test_a_copy_that_has_left_is_retired_in_a_way_that_every_release_respects(app, commands, leave):
    leave(app)
    assert not docker_would_start(app)
    trial.recover(app.system, QUIET)
    state = app.state()
    assert (state.current, state.trial, state.deploy_keys) == (0, 0, ())
    assert "remove" in commands
    assert any(command.endswith("update --restart=no 1") for command in commands)
    assert (app.data / "table").read_text() == "rows"
    with pytest.raises(AppError, match="does not run on this machine"):
        departure.check(app)


@pytest.mark.parametrize(("at", "warnings"), [(0, []), (200, []), (50, [WarningKind.RAN_TWICE])])
def test_it_is_reported_as_moved_with_a_warning_about_later_writes(app, at, warnings):
    move(app, at)
    trial.recover(app.system, QUIET)
    (row,) = summary.gather(app.system, {}, ())
    assert (row.health, row.problem, row.is_down) == (
        AppHealth.MOVED,
        "it has moved to web-2",
        False,
    )
    assert [warning.kind for warning in row.warnings] == warnings


def test_it_makes_no_more_backups(app, monkeypatch):
    record.change(app, repository="/backups")
    move(app)
    monkeypatch.setattr(nightly.save, "back_up", lambda *_: pytest.fail("it has made a backup"))
    nightly.run(app.system, QUIET)


def test_it_does_not_fail_the_verdict_on_an_update(app):
    ran = Finding(State.RUNNING, role=Role.PERMANENT, aliases=("container of db/db",))
    before = {"container db-db-1": ran, "check app-db": replace(ran, aliases=())}
    assert health.judge(before, health_keys.departed(app.system, before)).worse
    move(app)
    assert not health.judge(before, health_keys.departed(app.system, before)).worse


def test_only_a_machine_of_the_fleet_gets_an_application_back(app):
    move(app)
    departure.readmit(app)
    assert departure.by_map(app) is None
    remove_machine(app)
    with pytest.raises(AppError, match="removed from its fleet"):
        departure.readmit(app)


def test_an_application_that_may_have_been_restored_elsewhere_waits(app):
    assert not docker_would_start(app)
    assert standby.read(app.system).apps == ("db",)


@pytest.mark.parametrize("missing", [NETDEV, "/var/lib/proa/apps/db/keys.json"])
def test_nothing_waits_on_a_single_machine_or_without_backups(app, commands, missing):
    app.system.path(missing).unlink()
    assert docker_would_start(app)
    assert not any("takeover" in command for command in commands)


def test_a_port_that_the_provider_has_always_blocked_keeps_nothing_down(app, monkeypatch):
    system = app.system
    system.path(HAS_CONNECTED).unlink()
    monkeypatch.setattr(
        exchange, "fetch", lambda _, seconds: system.sleep(seconds) or exchange.Fetched()
    )
    monkeypatch.setattr(links, "accepts", lambda address, _: address == "192.0.2.2")
    standby.begin(system, ["db"])
    takeover.run(system)
    assert standby.reason(app) == ""


def test_with_a_damaged_map_it_waits_until_a_new_one_has_come(app):
    app.system.path(MAP).write_text("{")
    assert not docker_would_start(app)
    for _ in ("damaged", "deleted"):
        takeover.run(app.system)
        assert "is damaged" in standby.reason(app)
        app.system.path(MAP).unlink(missing_ok=True)


class Forever(Exception):
    pass


@pytest.mark.parametrize(
    ("map_arrives", "with_ssh", "starts"),
    [
        (0, ["192.0.2.2"], 4),
        (None, [], 24),  # all others are dead
        (100, ["192.0.2.2"], 104),  # the private network was broken
        (None, ["192.0.2.2", "198.19.0.2"], 24),  # the other one has rolled back to 0.3.0
        (None, ["192.0.2.2"], None),  # this one was removed or replaced
    ],
)
def test_the_standby_ends_unless_a_live_machine_rejects_this_one(
    app, monkeypatch, map_arrives, with_ssh, starts
):
    system = app.system

    def fetch(_system, seconds):
        if (now := system.monotonic()) > 300:
            raise Forever
        system.sleep(seconds)
        answers = map_arrives is not None and now >= map_arrives
        return exchange.Fetched(answered=frozenset(["web-2"] * answers))

    monkeypatch.setattr(exchange, "fetch", fetch)
    # A reboot of the other machine must not end the wait.
    monkeypatch.setattr(links, "accepts", lambda a, _: a in with_ssh and system.monotonic() < 60)
    standby.begin(system, ["db"])
    if starts:
        takeover.run(system)
        assert (standby.reason(app), system.monotonic()) == ("", starts)
    else:
        with pytest.raises(Forever):
            takeover.run(system)
        assert "web-2 is up, but does not answer" in standby.reason(app)


def test_the_recovery_of_a_move_does_not_start_a_copy_on_standby(app, monkeypatch):
    leaving = protocol.propose(FleetMap(), "db", OWN, "web-2")
    moves.save(app, moves.Record(move=leaving, is_source=True))
    app.change_state(trial=1)
    boot.hold(app.system)
    monkeypatch.setattr(trial, "restore", lambda *_: pytest.fail("it has started"))
    move_tasks.recover(app.system, QUIET)
    assert (moves.read(app), app.state().trial) == (None, 1)


@pytest.mark.parametrize(("end", "is_kept"), [("abort", False), ("empty", True), ("remove", True)])
def test_a_destination_keeps_the_data_of_a_source_that_is_lost(app, monkeypatch, end, is_kept):
    monkeypatch.setattr(images, "release", lambda *_: None)
    app.change_state(current=0)
    arriving = protocol.propose(FleetMap(), "db", "web-2", OWN)
    promised = moves.Record(move=arriving, is_source=False, has_promised=True, is_first_stay=True)
    moves.save(app, replace(promised, paths=(str(app.data),)))
    if end == "remove":
        move_tasks.give_up(app, QUIET)
    else:
        merge(app, protocol.abort(FleetMap(), arriving))
        if end == "empty":
            merge(app, FleetMap(apps={"db": {"web-2": Copy(moved_to=OWN, moved_at=1)}}))
        move_tasks.recover(app.system, QUIET)
    assert moves.read(app) is None
    assert (app.data / "table").exists() == is_kept


@pytest.mark.parametrize(("leave", "is_outdated"), [(move, True), (remove_machine, False)])
def test_a_move_back_deletes_only_data_that_has_moved(app, monkeypatch, leave, is_outdated):
    monkeypatch.setattr(data_paths, "inspect", lambda _: [])
    monkeypatch.setattr(protection, "other_writer", lambda *_: "")
    leave(app)
    trial.recover(app.system, QUIET)
    assert bool(offer._outdated_data(app, SimpleNamespace(places=[]))) == is_outdated


def test_a_restore_ends_if_another_machine_takes_over_while_it_prepares(app, monkeypatch):
    for name in ("compose", "volumes", "access", "catalog", "restic", "validation", "save"):
        monkeypatch.setattr(restore, name, MagicMock())
    content = restore.Manifest(
        revision=app.current(), keys={}, secret_files={}, places=(), dumps=(), images=""
    )
    app.change_state(current=0)
    monkeypatch.setattr(restore.manifest, "read", lambda *_: content)
    monkeypatch.setattr(restore, "_existing", lambda *_: [])
    monkeypatch.setattr(restore, "_available_images", lambda *_: {})
    monkeypatch.setattr(restore, "_fetch_revision", lambda *_: move(app))
    with pytest.raises(AppError, match="not restored here: it has moved to web-2"):
        restore.restore(app, Task(action=Action.RESTORE, name="db"), QUIET)
    assert departure.by_map(app)
    assert not record.unfinished_restore(app)
