"""Decide where an application's requests go in a fleet: here, or to which other machines."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from fnmatch import fnmatchcase
from pathlib import Path

from proa.machine.apps import store
from proa.machine.apps.store import App, Revision, Route
from proa.machine.apps.web import caddy, hosts, moved, relay
from proa.machine.fleet import store as map_store
from proa.machine.system import disk, file_locks
from proa.machine.system.machine import System
from proa.wire.fleet_map import Copy, FleetMap

_CANDIDATES = 4
"""So many copies are checked, whatever the size of the fleet."""


class Answer(IntEnum):
    """How another machine has answered for an application. The lowest value is the best."""

    WORKS = 0
    UNREACHABLE = 1
    """It may be rebooting. An attempt does no harm, because the request is not sent."""
    FAILS = 2


@dataclass(frozen=True)
class Destinations:
    """What may get the requests of visitors. If nothing does, they wait."""

    is_open: bool = False
    """Whether the local copy does."""
    peers: tuple[str, ...] = ()
    """The private addresses of other machines, in the order of the attempts."""
    successor: str = ""
    """The one that also gets the requests of other proxies."""


def candidates(known: FleetMap, machine: str, app: str) -> list[str]:
    """Return the addresses of the copies that may answer for a machine's own.

    Each machine begins with its next ones in the alphabet, so that the load spreads.
    """
    copies = known.copies(app)
    if machine not in copies or copies[machine].has_data:
        return []
    others = known.others(machine)
    names = (name for name, copy in copies.items() if name in others and not copy.has_data)
    in_order = sorted(names, key=lambda name: (name < machine, name))
    return [others[name].address for name in in_order[:_CANDIDATES]]


def decide(known: FleetMap, machine: str, app: str, answers: Mapping[str, int]) -> Destinations:
    """Return the destinations of an application that is not held."""
    if known.apps.get(app, {}).get(machine, Copy()).moved_to:
        address = moved.forwarding_address(known, app, machine)
        return Destinations(peers=(address,), successor=address) if address else Destinations()
    found = {peer: answers.get(peer, Answer.WORKS) for peer in candidates(known, machine, app)}
    best = min((*found.values(), Answer.UNREACHABLE))
    return Destinations(True, tuple(peer for peer, answer in found.items() if answer == best))


def revisions(app: App) -> list[Revision]:
    """Return the revisions whose domains the proxy serves. The last one takes priority."""
    state = app.state()
    own = map(app.revision, (state.trial, state.current))
    return [revision for revision in (moved.forwarded(app), *own) if revision]


def routes(app: App) -> set[Route]:
    return {route for revision in revisions(app) for route in revision.routes}


def entries(app: App, served: Iterable[Route], known: Mapping[str, str]) -> dict[str, str]:
    """Return the addresses of all names of these routes. ``known`` has those of the services."""
    system = app.system
    answers = json.loads(disk.read(answers_file(app)) or "{}")
    chosen = decide(map_store.read(system), map_store.own_name(system), app.name, answers)
    if is_held(app):
        chosen = Destinations()
    # Another container may get the address of one that is gone.
    is_gone = moved.forwarded(app) and not (app.state().current or app.state().trial)
    addresses = {}
    for name in sorted({caddy.upstream_name(app.name, route) for route in served}):
        addresses[name] = caddy.CLOSED if is_gone else known.get(name, caddy.CLOSED)
        addresses[relay.open_name(name)] = addresses[name] if chosen.is_open else caddy.CLOSED
        addresses[relay.successor_name(name)] = chosen.successor or relay.NOBODY
        # A waiting request may have tried a machine that has left the list since.
        earlier = (key for key in known if fnmatchcase(key, relay.peer_name(name, "*")))
        addresses |= dict.fromkeys(earlier, relay.NOBODY)
        links = [relay.peer_name(name), *(relay.peer_name(name, peer) for peer in chosen.peers)]
        addresses.update(zip(links, (*chosen.peers, relay.NOBODY), strict=True))
    return addresses


def update(app: App) -> None:
    """Let the next attempt of each request follow the map, the holds and the answers."""
    if hosts.change(app.system, lambda known: entries(app, routes(app), known)):
        app.system.sleep(caddy.REFRESH_SECONDS)


def update_all(system: System) -> None:
    for app in store.all_apps(system):
        update(app)


def follow_map(system: System) -> None:
    """Redirect requests at once. A unit does what is slow, or needs the lock of applications."""
    if system.path(hosts.PATH).exists():
        update_all(system)
        system.run(["systemctl", "start", "--no-block", "proa-upkeep@proxy_peers.service"], 60)


def answers_file(app: App) -> Path:
    """Return the file with the last :class:`Answer` of each address."""
    return app.system.run_dir / f"app-{app.name}.peers.json"


def hold_file(app: App) -> Path:
    """Return the file whose shared lock makes requests wait."""
    return app.system.run_dir / f"app-{app.name}.hold.lock"


def is_held(app: App) -> bool:
    try:
        # Two of these tests at once would take each other for a hold.
        with app.locked("hold-test"), file_locks.acquire(hold_file(app), timeout=0):
            return False
    except BlockingIOError:
        return True
