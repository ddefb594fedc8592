"""Find the applications that lack a shared port because of an outage on another machine.

A system update is not to blame for those. But a release can also break the private network, so
each answer needs evidence that the cause is elsewhere.

Verdicts run this module as the program ``/usr/lib/proa/share-outages``.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import sys
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor

from proa.machine.cluster import access, app_health, machines
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.fleet import links, share_routes, store
from proa.machine.fleet.share_routes import Route
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, system_from_environment
from proa.wire.fleet_map import MAP_PORT, FleetMap

_ETCD_SECONDS = 9
_AT_ONCE = 32


def main() -> int:
    """Print the outages that affect the applications in the arguments, as one line of JSON."""
    print(json.dumps(find(system_from_environment(), sys.argv[1:])))
    return 0


def find(system: System, apps: Collection[str]) -> dict[str, str]:
    """Return a sentence about the outage for those of the ``apps`` that one affects."""
    known = store.read(system)
    own = store.own_name(system)
    outages: dict[str, str] = {}
    for route in share_routes.plan(known, own):
        clients = set(route.clients).intersection(apps)
        if clients and own not in route.machines and _is_down(system, known, own, route):
            sentence = f"it needs {route.app}, which is down on {', '.join(route.machines)}"
            outages |= dict.fromkeys(clients, sentence)
    return outages


def _is_down(system: System, known: FleetMap, own: str, route: Route) -> bool:
    others = known.others(own)
    peers = [others[name] for name in route.machines]
    if _any_accepts((peer.address for peer in peers), MAP_PORT):
        with contextlib.suppress(MachineError, EtcdError, OSError):
            return asyncio.run(asyncio.wait_for(_is_unhealthy(system, route), _ETCD_SECONDS))
        return False
    outside = (links.outside_addresses(peer, known.machines[own]) for peer in peers)
    if not _any_accepts(itertools.chain(*outside), links.SSH_PORT):
        return True
    return _any_accepts((peer.address for peer in others.values()), MAP_PORT)


async def _is_unhealthy(system: System, route: Route) -> bool:
    etcd_access = access.find(system, own_etcd=False)
    with contextlib.closing(Etcd(etcd_access.urls, etcd_access.context)) as etcd:
        up = await machines.up(etcd)
    return bool(app_health.last_copies({route.app: route.machines}, up, ()))


def _any_accepts(addresses: Iterable[str], port: int) -> bool:
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        return any(pool.map(lambda address: links.accepts(address, port), addresses))
