"""What has happened to an application between its deployments: outages, restarts and kills.

`proa apps history` shows these records, and the recent ones become warnings. A record goes to
``/run`` first, and stays there while the disk is full.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path

from proa.machine.apps.store import App
from proa.machine.system import disk

KEPT = 200
CALM_SECONDS = 3600
"""How long an incident counts as recent."""

_FILE = "incidents.json"


class Kind(StrEnum):
    """What has happened."""

    DOWN = "down"
    UP = "up"
    HUNG = "hung"  # and Proa has restarted the service
    OUT_OF_MEMORY = "out-of-memory"
    RESTARTED = "restarted"  # by the owner
    ROLLED_BACK = "rolled-back"
    MOVED = "moved"  # to this machine


@dataclass(frozen=True)
class Incident:
    """One event of an application."""

    time: float
    kind: Kind
    service: str
    """Or "" if it concerns the whole application."""
    text: str
    """A sentence that may reach the server, such as "web was killed for lack of memory"."""


def record(app: App, kind: Kind, service: str, text: str) -> None:
    """Add an incident. ``text`` has no output of the application."""
    with app.locked("incidents"):
        known = [*read(app), Incident(app.system.now(), kind, service, text)][-KEPT:]
        _unsaved(app).parent.mkdir(parents=True, exist_ok=True)
        app.system.files.replace(_unsaved(app), json.dumps([asdict(i) for i in known]), 0o600)
    save(app)


def save(app: App) -> None:
    """Move the records from ``/run`` to the disk, if it has room."""
    if _unsaved(app).exists():
        with contextlib.suppress(OSError), app.locked("incidents"):
            app.write(_FILE, _unsaved(app).read_text())
            _unsaved(app).unlink()


def read(app: App) -> list[Incident]:
    """Return the incidents, the oldest first, without kinds that only later releases know."""
    content = disk.read(_unsaved(app)) or disk.read(app.directory / _FILE) or b"[]"
    try:
        return [
            Incident(float(row["time"]), Kind(row["kind"]), row["service"], row["text"])
            for row in json.loads(content)
            if row["kind"] in list(Kind)
        ]
    except (ValueError, KeyError, TypeError):
        return []  # a damaged history must not hide the next outage


def by_revision(app: App) -> dict[int, tuple[Incident, ...]]:
    """Return the incidents from each deployment to the next, the newest first.

    The oldest kept revision also has those from before it.
    """
    known = read(app)[::-1]
    revisions = app.revisions()
    result = {}
    for revision in reversed(revisions):
        own = tuple(i for i in known if i.time >= revision.time or revision is revisions[0])
        known = [incident for incident in known if incident not in own]
        result[revision.number] = own
    return result


def latest(
    known: Sequence[Incident], kind: Kind, now: float, seconds: float = CALM_SECONDS
) -> Incident | None:
    """Return the last incident of a kind, unless it is more than ``seconds`` old."""
    recent = (i for i in reversed(known) if i.kind is kind and abs(now - i.time) < seconds)
    return next(recent, None)


def outage(known: Sequence[Incident]) -> list[Incident]:
    """Return the records of the outage that has not ended, one for each of its causes."""
    records: list[Incident] = []
    for incident in known:
        if incident.kind is Kind.DOWN:
            records.append(incident)
        elif incident.kind is Kind.UP:
            records.clear()
    return records


def _unsaved(app: App) -> Path:
    return app.system.run_dir / "incidents" / f"{app.name}.json"
