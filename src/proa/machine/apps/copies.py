"""Describe this machine's applications in the fleet's map."""

from __future__ import annotations

from dataclasses import replace

from proa.machine.apps.data import data_paths
from proa.machine.apps.move import record as moves
from proa.machine.apps.store import App, all_apps
from proa.machine.fleet import store
from proa.machine.system.machine import System
from proa.wire import fleet_map
from proa.wire.fleet_map import Copy, FleetMap


def publish(system: System) -> None:
    """Write the entries that no longer match what runs here. A machine that is alone keeps none."""
    if store.own_name(system) in store.read(system).machines:
        store.change(system, lambda known: _changes(system, known))


def current_map(system: System) -> FleetMap:
    """Return the map with this machine's present applications, also without a fleet."""
    known = store.read(system)
    return fleet_map.merge(known, _changes(system, known))


def _changes(system: System, known: FleetMap) -> FleetMap:
    own = store.own_name(system)
    names = {app.name for app in all_apps(system)}
    names |= {name for name, copies in known.apps.items() if own in copies}
    names -= {app.name for app in moves.moving(system)}  # their entries decide the moves
    entries = {name: next_entry(known, name, own, _describe(App(system, name))) for name in names}
    return FleetMap(apps={name: {own: entry} for name, entry in entries.items() if entry})


def _describe(app: App) -> Copy | None:
    """Return what runs, or is being deployed for the first time or restored."""
    state = app.state()
    revision = app.revision(state.current or state.trial)
    if revision is None:
        return None
    return Copy(
        # The volumes that its images declare are recorded only with the verdict.
        has_data=not state.current or data_paths.is_stateful(app, revision),
        domains=tuple(sorted({route.domain for route in revision.routes})),
        shares=revision.settings.share,
    )


def next_entry(known: FleetMap, app: str, machine: str, present: Copy | None) -> Copy | None:
    """Return the entry for what is ``present`` on a machine, or None if the map needs no change."""
    before = known.apps.get(app, {}).get(machine)
    if before is None:
        before = Copy(serial=0, is_removed=True)
    if before.moved_to:
        return None
    if present is None:
        present = replace(before, is_removed=True)
    elif not (before.runs and before.shares) and _has_rival(known, app, present):
        present = replace(present, shares=())
    if replace(present, epoch=before.epoch, serial=before.serial) == before:
        return None
    return replace(present, epoch=before.epoch, serial=before.serial + 1)


def _has_rival(known: FleetMap, app: str, new: Copy) -> bool:
    """Return whether clients use another copy, and one of the two has data that the other lacks."""
    others = known.copies(app).values()
    return any(other.shares and (other.has_data or new.has_data) for other in others)
