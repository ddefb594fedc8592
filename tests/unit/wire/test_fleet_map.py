"""Machines that have exchanged their maps agree, whatever the order was."""

import functools
import random

from proa.wire.fleet_map import Copy, FleetMap, Peer, merge

NAMES = ["web-1", "web-2", "web-3"]


def random_map(chance):
    def some_names():
        return chance.sample(NAMES, chance.randrange(4))

    def peer():
        return Peer(serial=chance.randrange(3), address="198.19.0.1", public_key=chance.choice("ab"))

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


def test_a_removed_machine_runs_nothing():
    removed = Peer(address="198.19.0.1", public_key="a", is_removed=True)
    fleet = FleetMap(machines={"web-1": removed}, apps={"db": {"web-1": Copy()}})
    assert fleet.copies("db") == {}
