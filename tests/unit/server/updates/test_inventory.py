"""List, search, pin and label machines."""

import random

import pytest

from proa.server.model import Status, Trust
from proa.server.store import machines as stored
from proa.server.store import reboots, search
from proa.server.updates import inventory, machines, rollouts
from proa.server.updates.inventory import Sort
from proa.wire.errors import UserError
from proa.wire.omaha import Event
from support.fleet import app, reported_cluster


@pytest.fixture
def server(update_server):
    update_server.point("alpha", "1.1.0")
    update_server.ask(app("a1", machine_alias="web-1"))
    update_server.ask(app("b2", "1.1.0", machine_alias="web-2"))
    failure = Event(3, 0, 44, reason="Port 80 is closed", error_version="1.1.0")
    update_server.ask(app("c3", machine_alias="db", track="beta", events=(failure,)))
    machines.label_machine(update_server.context, "web-2", {"rack": "a4", "ssd": ""})
    machines.approve_machines(update_server.context, ["db"])
    return update_server


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        ({}, "web-1 web-2 db"),
        ({"group": "beta"}, "db"),
        ({"version": "1.0.0"}, "web-1 db"),
        ({"status": Status.OFFERED}, "web-1"),
        ({"trust": Trust.PENDING, "version": "1.0.0"}, "web-1"),
        ({"missing": True}, ""),
        ({"label": ["rack=a4", "ssd="]}, "web-2"),
        ({"label": ["rack=a5"]}, ""),
        ({"query": "web"}, "web-1 web-2"),
        ({"query": "web", "version": "1.1.0"}, "web-2"),
        ({"query": "c"}, "db"),
        ({"query": "10.0.0."}, "web-1 web-2 db"),
        ({"query": "1.1.0"}, "web-2"),
        ({"query": "rack"}, "web-2"),
        ({"query": "port 80"}, "db"),
        ({"query": "%"}, ""),
    ],
)
def test_filters(server, filters, names):
    page = inventory.list_machines(server.context, **filters)
    assert ([one.alias for one in page.machines], page.total) == (names.split(), len(names.split()))


@pytest.mark.parametrize("query", ["", "10."])
def test_pages_have_each_machine_once_and_in_order(update_server, query):
    expected = []
    for number in range(40):
        group, alias = random.choice(["alpha", "Z", "é"]), random.choice(["", "a", "B", "a b", "ü"])
        version = random.choice(["1.0.0", "1.1.0"])
        update_server.ask(app(str(number), version, track=group, machine_alias=alias))
        expected.append((group, alias, str(number)))
    rows, after = [], ""
    while after is not None:
        page = inventory.list_machines(update_server.context, query=query, after=after, limit=7)
        rows, after = rows + [(one.group, one.alias, one.id) for one in page.machines], page.next
    assert rows == sorted(expected)


@pytest.mark.parametrize("after", ["x", "bnVsbA==", "WzEsMiwzXQ==", "ü"])
def test_an_invalid_position_is_rejected(server, after):
    with pytest.raises(UserError, match="position"):
        server.listed(after=after)


def test_a_pinned_machine_gets_only_its_version(server):
    machines.pin_machines(server.context, ["web-1"])
    assert server.ask(app("a1")).update_check.status == "noupdate"
    machines.pin_machines(server.context, ["a1"], "1.2.0")
    assert server.ask(app("a1")).update_check.version == "1.2.0"
    machines.unpin_machines(server.context, ["a1"])
    assert server.ask(app("a1")).update_check.version == "1.1.0"
    with pytest.raises(UserError, match="not published"):
        machines.pin_machines(server.context, ["a1"], "9.0.0")
    server.ask(app("a1", "1.1.0", waits_for="on trial"))
    with pytest.raises(UserError, match="may roll back"):
        machines.pin_machines(server.context, ["a1"])


def test_labels_can_be_removed_and_go_with_their_machine(server):
    assert machines.label_machine(server.context, "b2", {"ssd": None}).labels == {"rack": "a4"}
    machines.remove_machines(server.context, ["b2", "web-2"])
    server.ask(app("b2"))
    assert server.listed(label=["rack=a4"]) == []


def test_an_invented_machine_cannot_be_approved_in_place_of_a_real_one(server):
    real = "0123456789abcdef" * 2
    server.ask(app(real, machine_alias="shop"))
    server.ask(app("shop", machine_alias=real))
    with pytest.raises(UserError, match="2 machines have the name shop"):
        machines.approve_machines(server.context, ["shop"])
    assert [one.id for one in machines.approve_machines(server.context, [real])] == [real]


def change(server, *ids, **fields):
    with server.store.write() as db:
        stored.change(db, ids, **fields)


def names(server, **options):
    """Return the names on all pages, which have two machines each."""
    result = []
    after = ""
    while after is not None:
        page = inventory.list_machines(server.context, after=after, limit=2, **options)
        result += [machine.alias or machine.id for machine in page.machines]
        after = page.next
    return result


@pytest.fixture
def mixed(update_server):
    """Return a server whose machines differ in every column."""
    server = update_server
    server.point("alpha", "1.0.0")
    server.point("beta", "1.0.0")
    for name, version, group, fields in (
        ("sim-10", "1.9.0", "alpha", {"ip": "10.0.0.10", "health": "healthy"}),
        ("sim-2", "1.10.0", "beta", {"ip": "10.0.0.2", "missing": 1, "off": 1}),
        ("Sim-003", "1.10.0-rc.2", "alpha", {"ip": "2001:db8::1", "missing": 1}),
        ("web", "1.10.0-rc.10", "beta", {"address": "9.0.0.1", "health": "unhealthy"}),
        ("db", "1.0.0", "alpha", {"ip": "10.0.0.100", "variant": "arm64-cloud"}),
    ):
        server.seconds += 1
        server.ask(app(name, version, track=group))
        change(server, name, **fields)
    change(server, "web", health_problem="container shop keeps restarting")
    machines.approve_all(server.context)
    machines.label_machines(server.context, names(server), {"all": ""})
    return server


def test_each_order_holds_across_pages_in_both_directions_and_in_a_search(mixed):
    for sort, text in {
        Sort.NAME: "db sim-2 Sim-003 sim-10 web",
        Sort.STATUS: "web Sim-003 db sim-10 sim-2",
        Sort.HEALTH: "web db sim-2 Sim-003 sim-10",
        Sort.VERSION: "db sim-10 Sim-003 web sim-2",
        Sort.VARIANT: "sim-2 Sim-003 sim-10 web db",
        Sort.GROUP: "db Sim-003 sim-10 sim-2 web",
        Sort.ADDRESS: "web sim-2 sim-10 db Sim-003",
        Sort.LAST_SEEN: "sim-10 sim-2 Sim-003 web db",
        None: "Sim-003 db sim-10 sim-2 web",
    }.items():
        for query in ("", "all"):
            assert names(mixed, sort=sort, query=query) == text.split(), sort
            assert names(mixed, sort=sort, query=query, reverse=True) == text.split()[::-1], sort


def test_a_renamed_machine_is_sorted_by_its_new_name(mixed):
    mixed.ask(app("db", machine_alias="zoo"))
    assert names(mixed, sort=Sort.NAME)[-1] == "zoo"


def test_machines_are_found_by_health_and_by_their_own_address(mixed):
    assert names(mixed, unhealthy=True) == names(mixed, query="KEEPS restarting") == ["web"]
    assert names(mixed, query="9.0.") == ["web"]
    assert names(mixed, off=True) == ["sim-2"]
    assert names(mixed, problems=True) == ["Sim-003", "web"]
    (web,) = mixed.listed(unhealthy=True)
    assert (web.address, web.ip, web.concerns) == ("9.0.0.1", "10.0.0.9", ["unhealthy"])


def test_the_health_of_a_missing_machine_is_unknown(mixed):
    change(mixed, "web", "sim-10", missing=1)
    assert {(machine.health, machine.health_problem) for machine in mixed.listed()} == {("", "")}


def test_only_few_machines_can_be_sorted_without_an_index(mixed, monkeypatch):
    monkeypatch.setattr(search, "MAX_UNINDEXED", 4)
    with pytest.raises(UserError, match="cannot sort 5 machines by last-seen"):
        mixed.listed(sort=Sort.LAST_SEEN)
    assert names(mixed, sort=Sort.LAST_SEEN, group="beta") == ["sim-2", "web"]


def test_only_a_machine_that_reports_the_version_of_its_channel_is_up_to_date(update_server):
    server = update_server
    server.point("alpha", "1.1.0")
    for name in ("current", "dead", "off"):
        server.ask(app(name, "1.1.0"))
    server.ask(app("ahead", "1.2.0"))
    server.ask(app("arm", board="arm64-usr"))
    server.ask(app("early", track="beta"))
    change(server, "dead", missing=1)
    change(server, "off", missing=1, off=1)

    def texts():
        return {machine.id: machine.status_text for machine in server.listed()}

    assert texts() == {
        "current": "up to date",
        "dead": "stopped reporting",
        "off": "shut down",
        "ahead": "ahead of channel alpha",
        "arm": "does not get 1.1.0",
        "early": "channel beta has no version",
    }
    server.point("beta", "1.1.0")
    assert texts()["early"] == "gets 1.1.0 at its next check"
    machines.approve_all(server.context)
    rollouts.start_rollout(server.context, "alpha", "1.2.0")
    rollouts.stop_rollout(server.context, "alpha")
    assert texts()["ahead"] == "runs 1.2.0, which was stopped"
    assert texts()["current"] == "does not get the stopped 1.2.0"
    rollouts.take_back(server.context, "alpha")
    assert texts()["ahead"] == "runs 1.2.0, which was taken back"
    assert texts()["current"] == "up to date"


def test_missing_machines_are_removed_unless_they_are_off_or_in_use(update_server, monkeypatch):
    server = update_server
    monkeypatch.setattr(machines, "_MAX_NAMES", 2)
    reported_cluster(server.context)
    for name in ("alive", "dead", "locked", "off", "shop-1"):
        server.ask(app(name))
    server.ask(app("elsewhere", track="beta"))
    server.seconds += 3600
    server.ask(app("recent"))
    change(server, "dead", "elsewhere", "locked", "off", "recent", "shop-1", missing=1)
    change(server, "off", off=1)
    with server.store.write() as db:
        reboots.add(db, "alpha", "locked", "2026-01-02T03:04:05Z")
    result = machines.remove_missing(server.context, "alpha", seconds=3600)
    assert result == machines.RemovedMissing(removed=1, kept_off=1, kept_in_use=2)
    assert machines.remove_missing(server.context, off=True).removed == 3
    assert names(server) == ["alive", "locked", "shop-1"]
