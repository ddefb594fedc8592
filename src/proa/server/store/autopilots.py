"""Store the last report of each channel's autopilot, and what it has done since."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any

from sqlalchemy import Connection

from proa.server.store import settings, tables
from proa.server.store.tables import autopilot


@dataclass(frozen=True)
class HeldPackage:
    """A source package that an autopilot holds back."""

    source: str
    version: str
    """The version at which it stays."""
    available: str
    """The newer version that Debian has."""
    reason: str
    security: bool
    """Whether that is a security update."""
    fixes: tuple[str, ...] = ()
    """The vulnerabilities that it would fix."""


@dataclass(frozen=True)
class StoredAutopilot:
    """The last report of a channel's autopilot."""

    channel: str
    first_run_at: str
    last_run_at: str = ""
    last_success_at: str = ""
    """Empty until a run succeeds."""
    succeeded: bool = False
    summary: str = ""
    held: tuple[HeldPackage, ...] = ()
    alerted: bool = False
    """Whether an alert has said that it is overdue."""


@dataclass(frozen=True)
class RunProgress:
    """The current run of an autopilot, and the runs that have failed since its last success."""

    doing: str = ""
    """Empty when the run has ended by itself."""
    started_at: str = ""
    seen_at: str = ""
    is_scheduled: bool = False
    """Whether it runs at least every hour."""
    failures: int = 0
    failing_since: str = ""
    failed_at: str = ""
    failure: str = ""


def progress(db: Connection, channel: str) -> RunProgress:
    """Return the progress of a channel's autopilot."""
    return RunProgress(**json.loads(settings.get(db, f"autopilot/{channel}") or "{}"))


def save_progress(db: Connection, channel: str, new: RunProgress) -> None:
    """Replace the progress of a channel's autopilot."""
    settings.save(db, f"autopilot/{channel}", json.dumps(asdict(new)))


def listed(db: Connection) -> dict[str, StoredAutopilot]:
    """Return the autopilots by their channel."""
    by_channel = {}
    for row in db.execute(autopilot.select().order_by(autopilot.c.channel)).mappings():
        held = (
            HeldPackage(**package | {"fixes": tuple(package["fixes"])})
            for package in json.loads(row["held"])
        )
        flags = {name: bool(row[name]) for name in ("succeeded", "alerted")}
        fields: dict[str, Any] = dict(row, held=tuple(held), **flags)
        by_channel[row["channel"]] = StoredAutopilot(**fields)
    return by_channel


def save(db: Connection, new: StoredAutopilot) -> None:
    """Add or replace the autopilot of a channel."""
    row = asdict(new)
    tables.save(db, autopilot, **row | {"held": json.dumps(row["held"])})


def delete(db: Connection, channel: str) -> None:
    """Delete the autopilot of a channel."""
    db.execute(autopilot.delete().where(autopilot.c.channel == channel))
    save_progress(db, channel, RunProgress())
