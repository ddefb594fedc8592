"""Where a machine of a fleet sends the requests of an application."""

import json
import random

import pytest

from proa.machine.apps.store import Route
from proa.machine.apps.web import caddy, destinations, moved
from proa.machine.apps.web.destinations import Answer, Destinations
from proa.wire.delays import Delays
from proa.wire.fleet_map import PROXY_PORT, Copy, FleetMap, Peer


def fleet(*copies, removed=()):
    """Return a map of the machines "1", "2" and so on, whose addresses are their names."""
    names = [str(number + 1) for number in range(len(copies))]
    peers = {name: Peer(address=name, public_key="", is_removed=name in removed) for name in names}
    return FleetMap(machines=peers, apps={"shop": dict(zip(names, copies, strict=True))})


def test_each_machine_begins_with_another_copy_and_uses_only_a_few():
    known = fleet(*[Copy()] * 7)
    assert destinations.decide(known, "5", "shop", {}) == Destinations(True, ("6", "7", "1", "2"))


@pytest.mark.parametrize(
    ("answers", "peers"),
    [
        ({"2": Answer.UNREACHABLE}, ("3",)),
        ({"2": Answer.FAILS, "3": Answer.UNREACHABLE}, ("3",)),
        ({"2": Answer.FAILS, "3": Answer.FAILS}, ()),
    ],
)
def test_an_unreachable_copy_is_the_last_resort_and_a_failing_one_none(answers, peers):
    assert destinations.decide(fleet(*[Copy()] * 3), "1", "shop", answers).peers == peers


def test_forwarding_follows_the_moves_and_not_another_copy():
    known = fleet(Copy(moved_to="3"), Copy(has_data=True), Copy(moved_to="4"), Copy(has_data=True))
    assert destinations.decide(known, "1", "shop", {}) == Destinations(False, ("4",), "4")


@pytest.mark.parametrize("seed", range(5))
def test_requests_go_only_to_running_copies_and_never_to_other_data(seed):
    rng = random.Random(seed)
    for _ in range(200):
        copies = [
            Copy(
                moved_to=rng.choice(["", "", str(rng.randint(1, 6))]),
                is_removed=rng.random() < 0.2,
                has_data=rng.random() < 0.3,
            )
            for _ in range(5)
        ]
        known = fleet(*copies, removed=rng.sample("2345", rng.randint(0, 2)))
        chosen = destinations.decide(known, "1", "shop", {})
        running = known.copies("shop")
        assert set(chosen.peers) <= running.keys() - {"1"}
        assert chosen.is_open == (not copies[0].moved_to)
        if chosen.is_open and chosen.peers:
            assert not chosen.successor
            assert not any(running[name].has_data for name in ("1", *chosen.peers))


def test_a_clock_that_was_wrong_does_not_keep_the_forwarding_forever():
    record = moved.decide(moved.Record(1, unused_since=9e9), 1000, is_unused=True)
    assert moved.decide(record, 1000 + 86400, is_unused=True).has_ended


def test_a_machine_without_peers_has_nothing_of_a_fleet_in_its_proxy():
    site = caddy.Site("shop", [Route("shop.example.org", True, "web", 80)], "", "")
    alone, with_peers = (json.dumps(caddy.configuration([site], a)) for a in ("", "198.19.0.1"))
    for word in (f":{PROXY_PORT}", '"map"', "shutdown_delay", "dial_timeout"):
        assert word in with_peers and word not in alone


@pytest.mark.parametrize(
    ("other", "sentence"),
    [
        (Delays(), "No request failed; the slowest waited 4 s."),
        (Delays(2, 1, 5.0), "1 of 12 requests failed; the slowest waited 5 s."),
        (Delays(is_complete=False), "Not all requests could be counted, so some may have failed."),
    ],
)
def test_the_delays_of_all_machines_claim_only_what_was_counted(other, sentence):
    assert (Delays(10, 0, 3.2) + other).sentence == sentence
