"""Let the machines of the cluster reach this machine's services through its firewall."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Iterable, Mapping
from ipaddress import ip_address

from proa.machine.cluster import members, services
from proa.machine.cluster.etcd import KeyValue
from proa.machine.cluster.node import Node
from proa.machine.system import FIREWALL_STATE, UPDATE_FIREWALL
from proa.machine.system.firewall import CLUSTER_PEERS, LAST_PORT
from proa.machine.system.machine import System

GRACE_SECONDS = 600.0
"""Containers keep running while Docker restarts, or while their machine updates quietly."""
_CHECK_SECONDS = 2.0


class Recent[T]:
    """The items that were present during the last :data:`GRACE_SECONDS`."""

    def __init__(self) -> None:
        self._last_seen: dict[T, float] = {}

    def update(self, present: Iterable[T], now: float) -> list[T]:
        """Record the items that are present now, and return all recent ones."""
        times = self._last_seen | dict.fromkeys(present, now)
        self._last_seen = {item: time for item, time in times.items() if now - time < GRACE_SECONDS}
        return list(self._last_seen)


async def run(node: Node) -> None:
    """Follow the machines and the services whenever the firewall is on."""
    while True:
        if node.system.path(FIREWALL_STATE).exists():
            await _follow(node)
        await asyncio.sleep(_CHECK_SECONDS)


async def _follow(node: Node) -> None:
    system = node.system
    saved = json.loads(system.text(CLUSTER_PEERS, "{}"))
    present: set[str] = set(saved.get("addresses", ()))  # until the cluster answers
    addresses = Recent[str]()
    addresses.update(present, system.monotonic())
    ports = Recent[int]()
    ports.update(saved.get("ports", ()), system.monotonic())

    async def follow_machines() -> None:
        nonlocal present
        async for entries in node.etcd.follow(members.MACHINES):
            present = addresses_in(entries)

    async with asyncio.TaskGroup() as tasks:
        follower = tasks.create_task(follow_machines())
        loaded = ""
        while system.path(FIREWALL_STATE).exists():
            # Not the ports in etcd: any local user can write there.
            own_ports = await services.ports(system)
            now = system.monotonic()
            text = describe(ports.update(own_ports, now), addresses.update(present, now))
            if text != loaded:
                await asyncio.to_thread(_load, system, text)
                loaded = text
            await asyncio.sleep(_CHECK_SECONDS)
        follower.cancel()


def addresses_in(entries: Mapping[str, KeyValue]) -> set[str]:
    """Return the valid addresses in the descriptions of machines."""
    addresses = set()
    for entry in entries.values():
        text = str(entry.document.get("address"))
        with contextlib.suppress(ValueError):
            addresses.add(str(ip_address(text.partition("%")[0])))  # a zone can be any text
    return addresses


def describe(ports: Iterable[int], addresses: Iterable[str]) -> str:
    """Return the content of :data:`CLUSTER_PEERS`."""
    valid = sorted(port for port in ports if 1 <= port <= LAST_PORT)
    return json.dumps({"ports": valid, "addresses": sorted(addresses) if valid else []})


def _load(system: System, text: str) -> None:
    system.files.replace(system.path(CLUSTER_PEERS), text)
    system.output(*UPDATE_FIREWALL)
