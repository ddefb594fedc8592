"""Decide where the requests of an application go after it has left, and for how long."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace

from proa.machine.apps import departure
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import dns_proof, relay
from proa.machine.fleet import store as map_store
from proa.machine.system import disk
from proa.wire import app_moves
from proa.wire.app_settings import HEALTH_PATH
from proa.wire.apps import known_fields
from proa.wire.fleet_map import Copy, FleetMap

_FILE = "forwarding.json"
_SECONDS = 24 * 3600
"""How long resolvers may still give out an old address."""


@dataclass(frozen=True)
class Record:
    """How far the forwarding after one move has come."""

    epoch: int
    """Of the copy's entry in the map, so that the next move begins anew."""
    unused_since: float = 0
    """Since when no visitor should arrive here, or 0."""
    has_ended: bool = False


def forwarding_address(known: FleetMap, app: str, machine: str) -> str:
    """Return the address of the machine that has taken over from one, or "" if there is none."""
    others = known.others(machine)
    running = sorted(known.copies(app).keys() & others.keys())
    if (name := app_moves.successor(known, app, machine)) in running:
        return others[name].address
    return others[running[0]].address if running else ""


def forwarded(app: App) -> Revision | None:
    """Return the last revision of a copy that has left, while its domains are forwarded."""
    left = departure.read(app)
    revision = app.revision(left.revision) if left and left.to else None
    if revision is None or not revision.routes or _read(app).has_ended:
        return None
    known = map_store.read(app.system)
    return revision if known.others(map_store.own_name(app.system)) else None


def describe(app: App) -> str:
    """Return a sentence about the forwarding, or "" if there is none."""
    if (revision := forwarded(app)) is None:
        return ""
    names = ", ".join(sorted({route.domain for route in revision.routes}))
    return f"this machine forwards {names} until a day after DNS has changed"


def decide(previous: Record, now: float, *, is_unused: bool) -> Record:
    """Return the record after a new look at DNS."""
    if not is_unused:
        return replace(previous, unused_since=0)
    since = min(previous.unused_since or now, now)
    return replace(previous, unused_since=since, has_ended=now - since >= _SECONDS)


def review(app: App) -> bool:
    """End the forwarding if visitors no longer need it. Return whether it has just ended."""
    if (revision := forwarded(app)) is None:
        return False
    known = map_store.read(app.system)
    name = map_store.own_name(app.system)
    target = f"{HEALTH_PATH}?{relay.UNLESS}={known.machines[name].address}"
    is_unused = not forwarding_address(known, app.name, name) or all(
        dns_proof.all_answer(domain, target) for domain in {r.domain for r in revision.routes}
    )
    previous = _read(app)
    record = decide(previous, app.system.now(), is_unused=is_unused)
    if record != previous:
        app.write(_FILE, json.dumps(asdict(record)))
    return record.has_ended


def _read(app: App) -> Record:
    copies = map_store.read(app.system).apps.get(app.name, {})
    epoch = copies.get(map_store.own_name(app.system), Copy()).epoch
    saved = json.loads(disk.read(app.directory / _FILE) or "{}")
    return Record(**known_fields(Record, saved)) if saved.get("epoch") == epoch else Record(epoch)
