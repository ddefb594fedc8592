"""What a machine remembers about a move until it has ended. This module only uses files."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from typing import Any

from proa.machine import apps
from proa.machine.apps.errors import AppError
from proa.machine.apps.move import protocol
from proa.machine.apps.move.protocol import Facts, Move
from proa.machine.apps.store import App
from proa.machine.fleet import store as map_store
from proa.machine.system import disk
from proa.machine.system.machine import System
from proa.wire.apps import Assignment, known_fields, load_assignment

_FILE = "move.json"


@dataclass(frozen=True, kw_only=True)
class Record:
    """A move. Only the destination uses more than the first two fields."""

    move: Move
    is_source: bool
    has_promised: bool = False
    has_opened: bool = False
    is_first_stay: bool = False
    """Whether the application's directory has nothing from before the move."""
    revision: int = 0
    paths: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    """These two have nothing but what the move has brought."""
    deploy_keys: tuple[str, ...] = ()
    assignment: Assignment | None = None
    """These two take effect with the commit."""


def read(app: App) -> Record | None:
    if (content := disk.read(app.directory / _FILE)) is None:
        return None
    values = known_fields(Record, json.loads(content))
    values["move"] = Move(**known_fields(Move, values["move"]))
    values["assignment"] = load_assignment(values["assignment"])
    return Record(**values)


def require(app: App) -> Record:
    if (record := read(app)) is None:
        raise AppError(f"the record of the move of {app.name} is gone")
    return record


def save(app: App, record: Record) -> None:
    app.write(_FILE, json.dumps(asdict(record)))


def change(app: App, **values: Any) -> None:
    save(app, replace(require(app), **values))


def forget(app: App) -> None:
    app.system.files.remove(app.directory / _FILE)


def facts(app: App) -> Facts | None:
    """Return what decides about the next step, or None without a move."""
    if (record := read(app)) is None:
        return None
    known = map_store.read(app.system)
    return Facts(
        is_source=record.is_source,
        decision=protocol.decision(known, record.move, is_source=record.is_source),
        has_promised=record.has_promised,
        has_opened=record.has_opened,
    )


def moving(system: System) -> list[App]:
    """Return the applications that have a record."""
    directories = disk.listing(system.path(apps.DIRECTORY), "[a-z0-9]*")
    return [App(system, path.name) for path in directories if disk.listing(path, _FILE)]


def awaited_source(app: App) -> str:
    """Return the machine from which an application is arriving, or "". Its copy must not run."""
    record = read(app)
    return "" if record is None or record.is_source or record.has_opened else record.move.source


def follow_map(system: System) -> None:
    """Let a unit end the moves whose task has ended early."""
    if moving(system) and not system.path(apps.BUSY).exists():  # the minutely run also starts it
        system.run(["systemctl", "start", "--no-block", "proa-apps-move.service"], 60)
