"""List, search, pin and label machines."""

import random

import pytest

from proa.server.fleet import inventory, machines
from proa.server.model import Status, Trust
from proa.wire.errors import UserError
from proa.wire.omaha import Event
from support.fleet import app


@pytest.fixture
def server(update_server):
    update_server.point("alpha", "1.1.0")
    update_server.ask(app("a1", machine_alias="web-1"))
    update_server.ask(app("b2", "1.1.0", machine_alias="web-2"))
    failure = Event(3, 0, 44, reason="Port 80 is closed", error_version="1.1.0")
    update_server.ask(app("c3", machine_alias="db", track="beta", events=(failure,)))
    machines.label_machine(update_server.fleet, "web-2", {"rack": "a4", "ssd": ""})
    machines.approve_machines(update_server.fleet, ["db"])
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
    page = inventory.list_machines(server.fleet, **filters)
    assert ([one.alias for one in page.machines], page.total) == (names.split(), len(names.split()))


@pytest.mark.parametrize("query", ["", "10."])
def test_pages_have_each_machine_once_and_in_order(update_server, query):
    expected = []
    for number in range(40):
        group, alias = random.choice(["alpha", "Z", "é"]), random.choice(["", "a", "B", "a b", "ü"])
        version = random.choice(["1.0.0", "1.1.0"])
        update_server.ask(app(str(number), version, track=group, machine_alias=alias))
        expected.append((group, alias, str(number)))
    found, after = [], ""
    while after is not None:
        page = inventory.list_machines(update_server.fleet, query=query, after=after, limit=7)
        found, after = found + [(one.group, one.alias, one.id) for one in page.machines], page.next
    assert found == sorted(expected)


@pytest.mark.parametrize("after", ["x", "bnVsbA==", "WzEsMiwzXQ==", "ü"])
def test_an_invalid_position_is_rejected(server, after):
    with pytest.raises(UserError, match="position"):
        server.listed(after=after)


def test_a_pinned_machine_gets_only_its_version(server):
    machines.pin_machines(server.fleet, ["web-1"])
    assert server.ask(app("a1")).update_check.status == "noupdate"
    machines.pin_machines(server.fleet, ["a1"], "1.2.0")
    assert server.ask(app("a1")).update_check.version == "1.2.0"
    machines.unpin_machines(server.fleet, ["a1"])
    assert server.ask(app("a1")).update_check.version == "1.1.0"
    with pytest.raises(UserError, match="not published"):
        machines.pin_machines(server.fleet, ["a1"], "9.0.0")
    server.ask(app("a1", "1.1.0", waits_for="on trial"))
    with pytest.raises(UserError, match="may roll back"):
        machines.pin_machines(server.fleet, ["a1"])


def test_labels_can_be_removed_and_go_with_their_machine(server):
    assert machines.label_machine(server.fleet, "b2", {"ssd": None}).labels == {"rack": "a4"}
    machines.remove_machines(server.fleet, ["b2", "web-2"])
    server.ask(app("b2"))
    assert server.listed(label=["rack=a4"]) == []


def test_an_invented_machine_cannot_be_approved_in_place_of_a_real_one(server):
    real = "0123456789abcdef" * 2
    server.ask(app(real, machine_alias="shop"))
    server.ask(app("shop", machine_alias=real))
    with pytest.raises(UserError, match="2 machines have the name shop"):
        machines.approve_machines(server.fleet, ["shop"])
    assert [one.id for one in machines.approve_machines(server.fleet, [real])] == [real]
