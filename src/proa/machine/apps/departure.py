"""Decide whether an application has left this machine, and record that. It only uses files.

A copy has left if the fleet's map names a machine that has taken over, or says that this machine
was removed. ``retirement`` then takes its current revision away, so that nothing starts it, not
even a release that knows no map. A machine that cannot get the map has only ``standby``.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import asdict, dataclass

from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App
from proa.machine.fleet import MAP
from proa.machine.system import disk
from proa.wire.apps import Risk, known_fields

_FILE = "departure.json"


@dataclass(frozen=True, kw_only=True)
class Departure:
    """Why a copy must not run."""

    to: str = ""
    """The machine that has taken over, or "" if this machine was removed from its fleet."""
    taken_over: int = 0
    """When that machine took over while this one did not answer, in seconds since 1970, or 0."""
    revision: int = 0
    """The last one that ran here."""
    has_later_writes: bool = False
    """Whether its data has changed after ``taken_over``."""

    def describe(self) -> str:
        """Return a sentence about the application."""
        if self.to:
            return f"it has moved to {self.to}"
        return "this machine was removed from its fleet"

    def warning(self) -> str:
        """Return a sentence if this copy may have accepted writes that the other one lacks."""
        if not self.has_later_writes:
            return ""
        return f"its data here has changed after {self.to} took over, and {self.to} lacks that"


def by_map(app: App) -> Departure | None:
    """Return why the map forbids an application on this machine, or None if it does not."""
    if not app.system.path(MAP).exists():
        return None
    from proa.machine.fleet import store as map_store  # most machines are alone

    known = map_store.read(app.system)
    name = map_store.own_name(app.system)
    copy = known.apps.get(app.name, {}).get(name)
    if copy and copy.moved_to:
        return Departure(to=copy.moved_to, taken_over=copy.moved_at)
    peer = known.machines.get(name)
    return Departure() if peer and peer.is_removed else None


def is_due(app: App) -> bool:
    """Return whether a copy has left, but still has its current revision."""
    return bool(app.state().current) and by_map(app) is not None


def read(app: App) -> Departure | None:
    """Return why a copy has left, or None if it has not, or has returned."""
    if app.state().current:
        return by_map(app)
    content = disk.read(app.directory / _FILE)
    return None if content is None else Departure(**known_fields(Departure, json.loads(content)))


def check(app: App) -> None:
    """Raise :class:`AppError` if a copy has left."""
    if (left := read(app)) is not None:
        hint = f"add --on {left.to}" if left.to else "install it again with `proa install`"
        raise AppError(f"{app.name} does not run on this machine: {left.describe()}", hint=hint)


def check_return(app: App, allowed: Collection[str]) -> None:
    """Reject a deployment that would start a second copy with outdated data, or with none."""
    if by_map(app) is None:
        return
    from proa.machine.fleet import store as map_store
    from proa.wire import app_moves

    known = map_store.read(app.system)
    own = map_store.own_name(app.system)
    now = app_moves.successor(known, app.name, own)
    if now != own and known.apps[app.name][now].has_data and Risk.SECOND_DATABASE not in allowed:
        raise AppError(
            f"{app.name} has moved to {now} with its data",
            hint=f"deploy to {now}, or bring it back with `proa apps move {app.name} {own}`;"
            f" for a second copy, add --allow {Risk.SECOND_DATABASE}",
        )


def since(app: App) -> float:
    """Return when a copy was retired, in seconds since 1970."""
    return (app.directory / _FILE).stat().st_mtime


def save(app: App, left: Departure) -> None:
    app.write(_FILE, json.dumps(asdict(left)))


def forget(app: App) -> None:
    app.system.files.remove(app.directory / _FILE)


def readmit(app: App) -> None:
    """Let an application run here again, because the owner has asked for that."""
    if by_map(app) is None:
        return
    from proa.machine.fleet import store as map_store
    from proa.wire.fleet_map import Copy, FleetMap

    name = map_store.own_name(app.system)

    def returned(known: FleetMap) -> FleetMap:
        copy = known.apps[app.name][name]
        # The entry stays removed until a revision runs.
        return FleetMap(apps={app.name: {name: Copy(epoch=copy.epoch + 1, is_removed=True)}})

    if (peer := map_store.read(app.system).machines.get(name)) and peer.is_removed:
        raise AppError(Departure().describe(), hint="install it again with `proa install`")
    map_store.change(app.system, returned)
