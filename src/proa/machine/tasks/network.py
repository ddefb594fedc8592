"""Join the fleet's private network, and merge the map that a workstation sends."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from ipaddress import ip_address
from typing import Any

from proa.machine.fleet import keys, links, store, trigger, wireguard
from proa.machine.system.machine import System
from proa.wire import fleet_map
from proa.wire.tasks import CheckPeers, MergeMap, NetworkState

_AT_ONCE = 32


def read(system: System) -> NetworkState:
    """Return the machine's part in the private network."""
    return NetworkState(
        fleet_map=store.read_durable(system),
        public_key=keys.public_key(system),
        addresses=tuple(_addresses(system)),
    )


def _addresses(system: System) -> list[str]:
    """Return the lasting addresses of the interfaces that have a default route."""
    routes = [
        route for family in "46" for route in _ip(system, f"-{family}", "route", "list", "default")
    ]
    cards = {hop.get("dev") for route in routes for hop in route.get("nexthops", [route])}
    return [
        address["local"]
        for link in _ip(system, "address", "show")
        if link["ifname"] in cards
        for address in link["addr_info"]
        if address["scope"] == "global"
        and not (address.get("temporary") or address.get("deprecated"))
        and ip_address(address["local"]) not in fleet_map.NETWORK
    ]


def _ip(system: System, *arguments: str) -> list[dict[str, Any]]:
    result = system.run(["ip", "-json", *arguments], 60)  # it fails if IPv6 is turned off
    return list(json.loads(result.output or "[]")) if result.code == 0 else []


def create_key(system: System) -> str:
    """Return the public key."""
    keys.create(system)
    return keys.public_key(system)


def merge(system: System, task: MergeMap) -> str:
    """Make the machine match the merged map, and return that as JSON."""
    store.change(system, lambda _: fleet_map.valid_part(task.fleet_map))
    if task.repairs or not store.is_applied(system):
        try:
            wireguard.apply(system)  # this also works in a release that has no other effects
        finally:
            trigger.apply(system)
    return json.dumps(asdict(store.read_durable(system)))


def check_peers(system: System, task: CheckPeers) -> str:
    """Return the names of the machines that do not answer."""
    peers = store.read(system).others(store.own_name(system))

    def answers(name: str) -> bool:
        return name in peers and links.answers(system, peers[name], task.seconds)

    with ThreadPoolExecutor(_AT_ONCE) as pool:
        results = zip(task.names, pool.map(answers, task.names), strict=True)
        return " ".join(name for name, has_answered in results if not has_answered)
