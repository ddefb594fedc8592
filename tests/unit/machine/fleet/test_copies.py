"""A machine describes its own applications in the fleet's map."""

from dataclasses import replace

import pytest

from proa.machine.apps import copies, sharing
from proa.machine.apps.store import App, Revision, Route
from proa.machine.commands import cluster
from proa.machine.fleet import MAP, store
from proa.machine.system.machine import System
from proa.wire.fleet_map import Copy, FleetMap, Peer, Share

SHARES = (Share(service="db", port=5432, apps=("shop",)),)
DB = Copy(has_data=True, shares=SHARES)


def no_program(command, timeout):
    raise AssertionError(command)


@pytest.fixture
def system(tmp_path):
    (tmp_path / "etc/proa/fleet").mkdir(parents=True)
    (tmp_path / "etc/proa/fleet/update.conf").write_text("MACHINE_ALIAS=web-1\n")
    system = System(root=tmp_path, run=no_program)
    machines = {"web-1": Peer(address="198.19.0.1", public_key="")}
    store.change(system, lambda _: FleetMap(machines=machines))
    return system


def deploy(system, name, *, volumes=(), share=None, **state):
    app = App(system, name)
    revision = Revision(
        number=1,
        model={"services": {"db": {"volumes": list(volumes)}}},
        x_proa={"share": share},
        routes=(Route("example.org", True, "db", 80),) * (share is None),
    )
    app.save(revision)
    app.change_state(**(state or {"current": 1}))
    return app


def published(system, name):
    copies.publish(system)
    return store.read(system).apps[name]["web-1"]


def test_the_entry_follows_an_application_from_its_first_trial_to_its_removal(system):
    app = deploy(system, "shop", trial=1)
    assert published(system, "shop") == Copy(has_data=True, domains=("example.org",))
    app.change_state(current=1, trial=0)
    assert published(system, "shop") == Copy(serial=2, domains=("example.org",))
    assert published(system, "shop").serial == 2
    app.change_state(current=0)
    assert published(system, "shop") == Copy(serial=3, is_removed=True, domains=("example.org",))


def test_an_entry_that_has_moved_stays_and_a_return_keeps_its_epoch(system):
    volume = {"type": "volume", "source": "data", "target": "/data"}
    deploy(system, "db", volumes=[volume], share={"db:5432": "shop"})
    assert published(system, "db") == DB
    moved = replace(DB, epoch=1, moved_to="web-2")
    store.change(system, lambda _: FleetMap(apps={"db": {"web-1": moved}}))
    assert published(system, "db") == moved
    store.change(system, lambda _: FleetMap(apps={"db": {"web-1": Copy(epoch=2, is_removed=True)}}))
    assert published(system, "db") == replace(DB, epoch=2, serial=2)


def test_a_reinstalled_machine_withdraws_the_entries_of_its_predecessor(system):
    store.change(system, lambda _: FleetMap(apps={"db": {"web-1": DB}}))
    assert not published(system, "db").runs


def test_a_second_copy_with_data_shares_nothing_while_the_first_one_runs():
    known = FleetMap(apps={"db": {"web-2": DB}})
    assert copies.next_entry(known, "db", "web-1", DB) == Copy(has_data=True)
    known = FleetMap(apps={"db": {"web-2": DB, "web-1": Copy(has_data=True)}})
    assert copies.next_entry(known, "db", "web-2", DB) is None
    known = FleetMap(apps={"db": {"web-2": replace(DB, moved_to="web-1")}})
    assert copies.next_entry(known, "db", "web-1", DB) == DB


def test_a_machine_without_fleet_and_shared_ports_keeps_no_map_and_runs_no_program(tmp_path):
    system = System(root=tmp_path, run=no_program)
    app = deploy(system, "shop")
    for step in (sharing.follow, sharing.hold, sharing.release):
        step(app)
    sharing.point(app, {})
    assert not system.path(MAP).exists()
    assert sorted(path.name for path in app.directory.iterdir()) == ["revisions", "state.json"]
    assert copies.current_map(system).copies("shop").keys() == {store.WITHOUT_FLEET}


def test_the_status_of_the_cluster_needs_no_access_to_the_applications(system, monkeypatch):
    def denied(_):
        raise PermissionError

    deploy(system, "db", share={"db:5432": "shop"})
    copies.publish(system)
    monkeypatch.setattr(copies, "all_apps", denied)
    assert [port["port"] for port in cluster._shared_ports(system)] == [5432]
