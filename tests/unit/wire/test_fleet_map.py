"""Machines that have exchanged their maps agree, whatever the order was."""

import functools
import random
from dataclasses import replace

import pytest

from proa.wire.fleet_map import Copy, FleetMap, Peer, Share, endpoint, merge, valid_part

NAMES = ["web-1", "web-2", "web-3"]


def random_map(chance):
    def some_names():
        return chance.sample(NAMES, chance.randrange(4))

    def peer():
        return Peer(
            serial=chance.randrange(3), address="198.19.0.1", public_key=chance.choice("ab")
        )

    def copy():
        moved_to = chance.choice(["", *NAMES])
        return Copy(epoch=chance.randrange(2), serial=chance.randrange(3), moved_to=moved_to)

    return FleetMap(
        machines={name: peer() for name in some_names()},
        apps={chance.choice(["db", "shop"]): {name: copy() for name in some_names()}},
    )


def test_the_order_and_repetition_of_exchanges_do_not_matter():
    chance = random.Random(1)
    for _ in range(200):
        maps = [random_map(chance) for _ in range(4)]
        again = chance.sample(maps * 2, 8)
        assert functools.reduce(merge, maps) == functools.reduce(merge, again)


def test_a_machine_that_was_cut_off_cannot_take_an_application_back():
    moved = FleetMap(apps={"db": {"web-1": Copy(epoch=1, moved_to="web-2"), "web-2": Copy()}})
    cut_off = FleetMap(apps={"db": {"web-1": Copy(serial=99)}})
    assert list(merge(cut_off, moved).copies("db")) == ["web-2"]


@pytest.mark.parametrize("address", ["192.0.2.1", "192.0.2.9"])
def test_a_removal_takes_priority_over_a_change_at_the_same_time(address):
    peer = Peer(serial=2, address="198.19.0.1", public_key="a", endpoints=("192.0.2.5",))
    removed = FleetMap(machines={"web-1": replace(peer, is_removed=True)})
    changed = FleetMap(machines={"web-1": replace(peer, endpoints=(address,))})
    assert merge(removed, changed) == merge(changed, removed) == removed


def test_a_removed_machine_runs_nothing():
    removed = Peer(address="198.19.0.1", public_key="a", is_removed=True)
    fleet = FleetMap(machines={"web-1": removed}, apps={"db": {"web-1": Copy()}})
    assert fleet.copies("db") == {}


PEER = Peer(address="198.19.0.1", public_key="A" * 43 + "=", endpoints=("2001:db8::1",))


@pytest.mark.parametrize(
    "bad",
    [
        FleetMap(machines={"a\nb": PEER}),
        FleetMap(machines={"b": replace(PEER, address="192.0.2.1")}),
        FleetMap(machines={"b": replace(PEER, public_key=f"{PEER.public_key}\nAllowedIPs=::/0")}),
        FleetMap(machines={"b": replace(PEER, endpoints=("example.org",))}),
        FleetMap(machines={"b": replace(PEER, endpoints=("fe80::1%a\nb",))}),
        FleetMap(apps={"../db": {"b": Copy()}}),
        FleetMap(apps={"db": {"b": Copy(moved_to="a b")}}),
        FleetMap(apps={"db": {"b": Copy(domains=("{env.KEY}",))}}),
        FleetMap(apps={"db": {"b": Copy(shares=(Share(service="db", port=0, apps=()),))}}),
        FleetMap(apps={"db": {"b": Copy(shares=(Share(service="db", port=1, apps=('"',)),))}}),
    ],
)
def test_an_invalid_entry_is_dropped_and_the_others_stay(bad):
    good = FleetMap(machines={"a": PEER}, apps={"db": {"a": Copy(domains=("*.example.org/a",))}})
    assert valid_part(merge(good, bad)) == good


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        ("1.0.0.1 10.0.0.1", "1.0.0.2 10.0.0.2", "1.0.0.2"),  # in a cloud
        ("10.0.0.1 2a00::1", "10.0.0.2 2a00::2", "10.0.0.2"),  # behind one jump host
        ("1.0.0.1 2a00::1", "192.168.0.2 2a00::2", "2a00::2"),  # one at home
        ("1.0.0.1", "192.168.0.2", "192.168.0.2"),  # the other side must begin
        ("2a00::1", "1.0.0.2 2a00::2", "2a00::2"),
        ("2a00::1", "1.0.0.2", ""),
        ("", "1.0.0.2", ""),
    ],
)
def test_machines_use_an_address_that_both_can_have_a_route_for(own, other, expected):
    peers = (replace(PEER, endpoints=tuple(text.split())) for text in (own, other))
    assert endpoint(*peers) == expected
