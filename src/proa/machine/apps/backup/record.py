"""What a machine remembers about the backups of an application. This module only uses files.

The repository is kept here and not in a revision, so that a rollback cannot turn backups off.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

from proa.machine.apps.store import App
from proa.machine.system import disk
from proa.wire.app_report import PassedDrill
from proa.wire.apps import known_fields

FILE = "backup.json"

_NIGHT_HOUR = 2
_OVERDUE_HOURS = 36
_DAY = 24 * 3600


@dataclass(frozen=True, kw_only=True)
class Restoring:
    """A restore that has begun to replace data."""

    repository: str
    snapshot: str
    revision: int
    """The revision to start when the data is back."""
    saved: str = ""
    """The backup with the data that it replaces."""
    kept: str = ""
    """The snapshot on the machine with that data, if the repository has not taken it."""
    previous: int = 0
    """The revision that ran with that data."""


@dataclass(frozen=True, kw_only=True)
class Record:
    """The state of an application's backups. Times are in seconds since 1970."""

    repository: str = ""
    """Its URL without a login, or "" if backups are off."""
    since: float = 0
    """When backups to this repository began."""
    success: float = 0
    nightly: float = 0
    """When the last successful nightly backup began."""
    problem: str = ""
    """Why the last backup has failed. It has no secrets."""
    snapshots: Mapping[str, str] = field(default_factory=dict)
    """The last snapshot of each revision."""
    replaces: str = ""
    """The ID of the machine whose backup was restored here."""
    restoring: Restoring | None = None
    drill: PassedDrill | None = None
    drill_began: float = 0
    """When the last restore drill began, whatever its result."""
    drill_problem: str = ""
    """Why it has failed. It has no secrets."""
    is_drilling: bool = False


@dataclass(frozen=True, kw_only=True)
class BackupStatus:
    """Whether the backups of an application work."""

    last_success: float
    """In seconds since 1970, or 0 if there was none."""
    problem: str
    """A sentence if the last backup has failed or the next is overdue, and otherwise ""."""
    is_overdue: bool
    """Whether none has succeeded for too long. ``problem`` names a failure first."""
    drill: PassedDrill | None = None
    drill_problem: str = ""
    """A sentence if the last restore drill has failed, and otherwise ""."""


def read(app: App) -> Record:
    values = known_fields(Record, json.loads(disk.read(app.directory / FILE) or "{}"))
    if values.get("restoring"):
        values["restoring"] = Restoring(**known_fields(Restoring, values["restoring"]))
    if values.get("drill"):
        values["drill"] = PassedDrill(**known_fields(PassedDrill, values["drill"]))
    return Record(**values)


def change(app: App, **values: Any) -> None:
    with app.locked("files"):
        old = read(app)
        new = replace(old, **values)
        if new != old:
            app.write(FILE, json.dumps(asdict(new)))


def unfinished_restore(app: App) -> Restoring | None:
    """Return the restore that has left the data incomplete. No revision is current meanwhile."""
    return None if app.state().current else read(app).restoring


def last_snapshot(app: App, revision: int) -> str:
    """Return the last snapshot that was made while a revision ran, or ""."""
    record = read(app)
    return record.snapshots.get(str(revision), "") if record.repository else ""


def status(app: App) -> BackupStatus | None:
    """Return whether the backups work, or None if the application has none."""
    record = read(app)
    if unfinished_restore(app):
        problem = "a restore has not finished, so the application is stopped"
        return BackupStatus(last_success=record.success, problem=problem, is_overdue=False)
    if not record.repository or not app.state().current:
        return None
    is_overdue = app.system.now() - max(record.success, record.since) > _OVERDUE_HOURS * 3600
    problem = ""
    if record.problem:
        problem = f"the backup has failed: {record.problem}"
    elif is_overdue:
        problem = f"the backup is overdue: none has succeeded for {_OVERDUE_HOURS} hours"
    return BackupStatus(
        last_success=record.success,
        problem=problem,
        is_overdue=is_overdue,
        drill=record.drill,
        drill_problem=record.drill_problem
        and f"the restore drill has failed: {record.drill_problem}",
    )


def is_due(record: Record, now: float) -> bool:
    """Return whether the last night has no backup yet, or the last backup has failed."""
    day = datetime.fromtimestamp(now).astimezone() - timedelta(hours=_NIGHT_HOUR)
    night = day.replace(hour=_NIGHT_HOUR, minute=0, second=0, microsecond=0).timestamp()
    return bool(record.repository) and (bool(record.problem) or not night <= record.nightly <= now)


def is_drill_due(record: Record, now: float) -> bool:
    """Return whether a week has passed since the last drill, or a day since one that has failed."""
    has_passed = record.drill is not None and not record.drill_problem and not record.is_drilling
    interval = (7 if has_passed else 1) * _DAY - 2 * 3600  # it stays right after the night's backup
    is_recent = 0 <= now - record.drill_began < interval
    return bool(record.repository and record.success) and not is_recent
