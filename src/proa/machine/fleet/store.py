"""Keep the fleet's map on this machine's disk."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import asdict

from proa.machine.fleet import APPLIED, MAP
from proa.machine.system import file_locks
from proa.machine.system.assignments import assignments
from proa.machine.system.machine import System
from proa.wire import fleet_map, tasks
from proa.wire.errors import UserError
from proa.wire.fleet_map import FleetMap

WITHOUT_FLEET = "local"
"""The name in the map of a machine that belongs to no fleet."""


def own_name(system: System) -> str:
    """Return this machine's name in the map."""
    settings = assignments(system.text("/etc/proa/fleet/update.conf"))
    return settings.get("MACHINE_ALIAS", WITHOUT_FLEET)


def read(system: System) -> FleetMap:
    """Return the map, which is empty on a new machine."""
    try:
        return tasks.decode(FleetMap, json.loads(system.text(MAP) or "{}"))
    except (ValueError, TypeError) as error:
        hint = "delete it, and run `proa deploy`, which sends the other machines' map"
        raise UserError(f"{MAP} is damaged: {error}", hint=hint) from None


def read_durable(system: System) -> FleetMap:
    """Return the map for others, who must not learn what a power cut could still undo."""
    known = read(system)
    if system.path(MAP).exists():
        system.files.fsync_dir(system.path(MAP).parent)
    return known


def change(system: System, newer: Callable[[FleetMap], FleetMap]) -> bool:
    """Merge what ``newer`` makes of the map into it, and return whether that has changed it."""
    with file_locks.acquire(system.run_dir / "fleet-map.lock"):
        before = read(system)
        after = fleet_map.merge(before, newer(before))
        if after != before:
            system.path(MAP).parent.mkdir(parents=True, exist_ok=True)
            system.files.replace(system.path(MAP), json.dumps(asdict(after)))
        return after != before


def digest(system: System) -> str:
    """Return what identifies the present map."""
    return hashlib.sha256(system.text(MAP).encode()).hexdigest()


def is_applied(system: System) -> bool:
    """Return whether all effects have succeeded with the present map."""
    return system.text(APPLIED) == digest(system)
