"""The setting ``share``, its checks, its names, and where connections go."""

import itertools
import json
import random
import re
from dataclasses import replace

import pytest

from proa.machine.apps import health_keys, model
from proa.machine.apps.checks import share_check
from proa.machine.apps.store import Revision
from proa.machine.cluster import share_outages
from proa.machine.fleet import links, share_routes, store
from proa.machine.system import zone
from proa.machine.system.machine import System
from proa.wire import app_report, app_settings, fleet_map, health
from proa.wire.app_report import AppHealth, ReportedApp
from proa.wire.errors import UserError
from proa.wire.findings import Finding, Role, State
from proa.wire.fleet_map import MAP_PORT, Copy, FleetMap, Peer, Share

SHARE = Share(service="postgres", port=5432, apps=("shop",))
DB = Copy(has_data=True, shares=(SHARE,))
IMAGE = {"Config": {"ExposedPorts": {"5432/tcp": {}}}}
MACHINES = {
    name: Peer(address=f"198.19.0.{number}", public_key="", endpoints=(f"192.0.2.{number}",))
    for number, name in enumerate("abcd", 1)
}
FLEET = FleetMap(machines=MACHINES, apps={"db": {"a": DB}, "shop": {"b": Copy()}})


def revision(share=None, networks=None, **services):
    project = {"services": services or {"postgres": {}}, "networks": networks or {}}
    return Revision(model=project, x_proa={"share": share})


def test_a_port_may_name_its_service_and_several_applications():
    settings = app_settings.read({"share": {"cache:6379": "shop, blog", 5432: ["shop"]}})
    cache = Share(service="cache", port=6379, apps=("blog", "shop"))
    assert settings.share == (replace(SHARE, service=""), cache)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([5432], "on each line"),
        ({"53/udp": "shop"}, "not a TCP port"),
        ({70000: "shop"}, "not a TCP port"),
        ({5432: None}, "names no application"),
        ({5432: 'shop"; flush'}, "not the name of an application"),
        ({"a:5432": "shop", "b:5432": "blog"}, "listed twice"),
    ],
)
def test_an_invalid_setting_is_explained(value, message):
    with pytest.raises(UserError, match=message):
        app_settings.read({"share": value})


@pytest.mark.parametrize(
    ("key", "services", "expected"),
    [
        (5432, {"postgres": {}, "web": {"expose": ["80"]}}, "^postgres$"),
        (5432, {"unseen": {}}, "^unseen$"),
        ("web:81", {"web": {"expose": ["80"]}}, "^web$"),
        (5432, {"postgres": {}, "web": {"expose": ["5432"]}}, "may mean postgres or web"),
        (5432, {"one": {}, "two": {}}, "only the images of one, two"),
        (3306, {"postgres": {}}, "no service has port 3306"),
        ("db:5432", {"postgres": {}}, "no service db"),
        (5432, {"postgres": {"network_mode": "host"}}, "the machine's network"),
        (5432, {"postgres": {"scale": 2}}, "needs one container"),
    ],
)
def test_a_port_needs_one_obvious_service(key, services, expected):
    shares = app_settings.read({"share": {key: "shop"}}).share
    try:
        result = share_check.resolve({"services": services}, shares, {"postgres": IMAGE})[0].service
    except UserError as error:
        result = error.message
    assert re.search(expected, result)


def test_a_name_and_an_address_have_one_meaning():
    sharing = revision({"postgres:5432": "shop"})
    labelled = revision(web={"labels": {"proa.service": "db:80"}})
    names = (f"app{number}" for number in itertools.count())
    twin = next(n for n in names if fleet_map.service_address(n) == fleet_map.service_address("db"))
    for app, new, others, message in (
        ("db", sharing, {"blog": labelled}, "blog has the label proa.service=db"),
        ("blog", labelled, {}, "needs the name of the application db"),
        (twin, sharing, {}, "the same private address"),
        ("shop", sharing, {}, "with itself"),
    ):
        with pytest.raises(UserError, match=message):
            share_check.check(app, new, others, FLEET)
    share_check.check("db", sharing, {}, FLEET)


def test_a_deployment_warns_about_connections_that_will_not_work():
    def warning(app, network, **keys):
        web = {"environment": {"HOST": "db.service.internal"}, "networks": {"back": None}, **keys}
        return "".join(share_check.warnings(app, revision(None, {"back": network}, web=web), FLEET))

    assert warning("shop", {}) == ""
    assert "db does not name blog" in warning("blog", {})
    assert "its networks are internal" in warning("shop", {"internal": True})
    assert "not the application's own" in warning("shop", {"external": True})
    assert "the network mode host" in warning("shop", {}, network_mode="host")
    missing = share_check.warnings("db", revision({"postgres:5432": "shop, shpo"}), FLEET)
    assert list(missing) == ["db shares a port with shpo, which is not deployed yet"]


def test_only_a_new_shared_service_needs_a_new_container():
    none, shop, both = (
        model.definitions(revision(share))
        for share in (None, {"postgres:5432": "shop"}, {"postgres:5432": "shop, blog"})
    )
    assert none != shop == both


def test_applications_are_deployed_before_their_clients():
    assert app_settings.clients_last({"a": [], "api": ["a"], "db": ["api"]}) == ["db", "api", "a"]
    assert app_settings.clients_last({"a": ["b"], "b": ["a"]}) == ["a", "b"]


def test_the_address_of_a_name_is_the_same_in_every_release():
    assert fleet_map.service_address("db") == "198.19.243.91"
    assert fleet_map.transit_port("db", 5432) == 6586


def test_a_report_carries_the_shared_ports():
    app = ReportedApp(name="db", health=AppHealth.HEALTHY, shares=(SHARE,))
    assert app_report.from_row(json.loads(json.dumps(app_report.as_row(app)))) == app


def test_the_cluster_cannot_override_a_name_and_gets_it_back(tmp_path):
    system = System(root=tmp_path)
    records = ["db.service A 192.0.2.7", "a.db.service A 192.0.2.7", "_db._tcp.service SRV 0 1 2 x"]
    cluster = zone.header(1) + "\n".join([*records, "db.web.service A 192.0.2.8\n"])
    zone.write(system, addresses={"db": "198.19.243.91"})
    zone.write(system, cluster=cluster)
    assert zone.read(system) == {"db": "198.19.243.91"}
    assert zone.cluster_services(system) == {"web"}
    zone.write(system, addresses={})
    assert system.path(zone.FILE).read_text() == cluster


@pytest.mark.parametrize("seed", range(20))
def test_all_machines_choose_one_running_copy_and_admit_only_its_clients(seed):
    chance = random.Random(seed)
    for _ in range(20):
        states = (DB, replace(DB, epoch=1), replace(DB, moved_to="x"), replace(DB, is_removed=True))
        db = {name: chance.choice(states) for name in MACHINES if chance.random() < 0.6}
        shop = {name: Copy(is_removed=chance.random() < 0.4) for name in MACHINES}
        machines = {n: replace(p, is_removed=chance.random() < 0.2) for n, p in MACHINES.items()}
        known = FleetMap(machines=machines, apps={"db": db, "shop": shop, "blog": shop})
        routes = [route for name in known.others("") for route in share_routes.plan(known, name)]
        chosen = {name for route in routes for name in route.machines}
        assert len(chosen) == min(len(known.copies("db")), 1)
        assert chosen <= known.copies("db").keys()
        admitted = {*known.copies("shop"), *(name for name in db if db[name].moved_to)}
        for route in routes:
            assert set(route.clients) <= {"shop"}
            assert set(route.sources) <= admitted & known.others("").keys()


@pytest.mark.parametrize(
    ("listening", "is_elsewhere"),
    [
        (set(), True),  # its machine is dead
        ({("192.0.2.1", 22)}, False),  # this release may have broken the private network
        ({("192.0.2.1", 22), ("198.19.0.3", MAP_PORT)}, True),
        ({("198.19.0.1", MAP_PORT)}, False),  # without a quorum, nothing says that it is down
    ],
)
def test_an_update_is_excused_only_by_an_outage_elsewhere(
    tmp_path, monkeypatch, listening, is_elsewhere
):
    monkeypatch.setattr(links, "accepts", lambda *target: target in listening)
    monkeypatch.setattr(store, "own_name", lambda _: "b")
    system = System(root=tmp_path)
    store.change(system, lambda _: FLEET)
    assert list(share_outages.find(system, ["shop", "blog"])) == ["shop"] * is_elsewhere


def test_an_excused_application_cannot_get_worse_but_others_can():
    def container(app):
        return Finding(State.RUNNING, role=Role.PERMANENT, aliases=(f"container of {app}/web",))

    port = Finding(State.HEALTHY, role=Role.PERMANENT, parent="container shop")
    before = {
        "container shop": container("shop"),
        "container blog": container("blog"),
        "port 80 in shop": port,
        "check app-shop": Finding(State.HEALTHY),
    }
    after = {part: replace(was, state=State.BROKEN) for part, was in before.items()}
    assert health.judge(health_keys.as_broken(before, {"shop"}), after).worse.keys() == {
        "container blog"
    }
