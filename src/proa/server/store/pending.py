"""Store the events and reports of pending machines, and delete those that exceed their budget."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import Trust
from proa.server.store import activity, events, tables
from proa.server.store.tables import event, machine, pending_report, pending_usage

_ROW_BYTES = 100
"""What the numbers and the index entries of an event take."""
_TEXTS = [column for column in event.c if isinstance(column.type, sa.Text)]
_usage = pending_usage.c

# The events that count for a machine, the newest first.
_OWN = event.c.machine_id == sa.bindparam("machine")
_AFTER = sa.select(_usage.after_event).where(_usage.machine_id == sa.bindparam("machine"))
_COUNTED = _OWN & (event.c.id > _AFTER.scalar_subquery())
_LENGTHS = {
    "sqlite": [sa.func.length(sa.cast(column, sa.LargeBinary)) for column in _TEXTS],
    "postgresql": [sa.func.octet_length(column) for column in _TEXTS],
}
_SIZES = {
    dialect: sa.select(event.c.id, *lengths).where(_COUNTED).order_by(event.c.id.desc())
    for dialect, lengths in _LENGTHS.items()
}
_SET_BYTES = pending_usage.update().where(_usage.machine_id == sa.bindparam("machine"))
_EMPTY = event.update().where(_COUNTED).values(log="", compared="")
_DELETE = event.delete().where(_COUNTED, event.c.id <= sa.bindparam("last"))
_TOTAL = sa.select(sa.func.sum(_usage.bytes))


def add_events(db: Connection, entries: Sequence[events.StoredEvent]) -> None:
    """Store events, and count their size for their machines."""
    ids = {entry.machine_id for entry in entries}
    existing = db.execute(sa.select(_usage.machine_id).where(_usage.machine_id.in_(ids))).scalars()
    if new := ids.difference(existing):
        last = events.last_id(db)
        rows = [{"machine_id": key, "after_event": last, "bytes": 0} for key in new]
        db.execute(pending_usage.insert(), rows)
    events.add(db, entries)
    for machine_id in ids:
        _count(db, machine_id)


def trim_events(db: Connection, budget: int, *, share: int) -> None:
    """If the ``budget`` is exceeded, reduce the machines that use most to their ``share``."""
    if _total(db) <= budget:
        return
    is_approved = sa.exists().where(
        machine.c.machine_id == _usage.machine_id, machine.c.trust != Trust.PENDING
    )
    db.execute(pending_usage.delete().where(is_approved))
    excess = _total(db) - budget * 9 // 10  # so that the next events fit
    largest = sa.select(_usage.machine_id, _usage.bytes).where(_usage.bytes > share)
    for machine_id, size in db.execute(largest.order_by(_usage.bytes.desc())).all():
        if excess <= 0:
            return
        _reduce(db, machine_id, share)
        excess -= size - _count(db, machine_id)


def add_reports(
    db: Connection, reports: Sequence[tuple[str, str]], now: datetime, *, kept: int
) -> None:
    """Add entries to the activity log. Of those that were added like this, ``kept`` remain."""
    if not reports:
        return
    ids = tables.activity.c.id
    last = db.execute(sa.select(sa.func.max(ids))).scalar() or 0
    activity.add_reports(db, reports, now)
    db.execute(pending_report.insert().from_select(["id"], sa.select(ids).where(ids > last)))
    old = sa.select(pending_report.c.id).order_by(pending_report.c.id.desc()).offset(kept)
    db.execute(tables.activity.delete().where(ids.in_(old)))


def _total(db: Connection) -> int:
    return int(db.execute(_TOTAL).scalar() or 0)


def _sizes(db: Connection, machine_id: str) -> dict[int, int]:
    """Return the sizes of the events that count for a machine by their IDs, the newest first."""
    rows = db.execute(_SIZES[db.dialect.name], {"machine": machine_id})
    return {event_id: _ROW_BYTES + sum(lengths) for event_id, *lengths in rows}


def _count(db: Connection, machine_id: str) -> int:
    """Store and return the size of a machine's events."""
    total = sum(_sizes(db, machine_id).values())
    db.execute(_SET_BYTES, {"machine": machine_id, "bytes": total})
    return total


def _reduce(db: Connection, machine_id: str, share: int) -> None:
    """Delete a machine's log and comparison, and its oldest events that exceed ``share``."""
    db.execute(_EMPTY, {"machine": machine_id})
    total = 0
    for event_id, size in _sizes(db, machine_id).items():
        total += size
        if total > share:
            db.execute(_DELETE, {"machine": machine_id, "last": event_id})
            return
