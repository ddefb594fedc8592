"""A week of figures, by the hour: one row for each machine, and the sums of each application.

A machine's hours are packed into about a kilobyte, so a large fleet stays small.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import Trust
from proa.server.store import machines, tables
from proa.server.store.tables import app_figures, machine, machine_figures
from proa.wire.figures import HOUR, WEEK, Period, Usage

TOTAL = 0
"""The hour whose row has all requests of an application, for counters that only grow."""

_HOUR = struct.Struct("<BHHH")
_KEPT_BYTES = (WEEK // HOUR + 1) * _HOUR.size


class StoredFigures(NamedTuple):
    """A machine's last figures as in :class:`Period`, and its hours up to that ``minute``."""

    machine_id: str
    minute: int = 0
    disk: int = 0
    disk_free: int = 0
    memory: int = 0
    processor: int = 0
    hours: bytes = b""

    def plus(self, period: Period) -> StoredFigures:
        """Return the figures with a later period."""
        passed = min(period.minute // HOUR - self.minute // HOUR, WEEK // HOUR + 1)
        hours = self.hours + bytes(passed * _HOUR.size) if self.hours else bytes(_HOUR.size)
        minutes, disk, memory, processor = _HOUR.unpack(hours[-_HOUR.size :])
        whole = minutes + period.minutes
        last = _HOUR.pack(
            min(whole, HOUR),
            max(disk, period.disk),
            max(memory, period.memory),
            round((processor * minutes + period.processor * period.minutes) / whole),
        )
        hours = hours[-_KEPT_BYTES : -_HOUR.size] + last
        return StoredFigures(self.machine_id, period.minute, *period[2:6], hours)

    def measured(self) -> Iterator[tuple[int, int, int, int]]:
        """Yield each hour that has figures, with its disk, memory and processor."""
        first = self.minute // HOUR - len(self.hours) // _HOUR.size + 1
        for hour, (minutes, disk, memory, busy) in enumerate(_HOUR.iter_unpack(self.hours), first):
            if minutes:
                yield hour, disk, memory, busy


_OF_MACHINES = machine_figures.select().where(
    machine_figures.c.machine_id.in_(sa.bindparam("ids", expanding=True))
)
_USAGE = [app_figures.c[name] for name in Usage._fields]


def of_machines(db: Connection, ids: Collection[str]) -> dict[str, StoredFigures]:
    """Return the figures of those machines that have any."""
    return {
        row[0]: StoredFigures._make(row)
        for chunk in machines.chunks(ids)
        for row in db.execute(_OF_MACHINES, {"ids": list(chunk)})
    }


def save(
    db: Connection, stored: Collection[StoredFigures], usages: Mapping[tuple[str, int], Usage]
) -> None:
    """Replace the figures of machines, and add to the hours of applications."""
    if stored:
        changes = {name: f"excluded.{name}" for name in StoredFigures._fields[1:]}
        tables.combine(db, machine_figures, changes, [row._asdict() for row in stored])
    if usages:
        changes = {name: f"app_figures.{name} + excluded.{name}" for name in Usage._fields}
        for name in ("served", "memory"):
            old, new = f"app_figures.{name}", f"excluded.{name}"
            changes[name] = f"CASE WHEN {old} > {new} THEN {old} ELSE {new} END"
        rows = [{"app": app, "hour": hour} | use._asdict() for (app, hour), use in usages.items()]
        tables.combine(db, app_figures, changes, rows)


def existing(db: Connection, keys: Collection[tuple[str, int]]) -> set[tuple[str, int]]:
    """Return those pairs of an application and an hour that have figures."""
    app = app_figures.c.app
    hour = app_figures.c.hour
    hours = {key[1] for key in keys}
    return {
        (row[0], row[1])
        for chunk in machines.chunks({key[0] for key in keys})
        for row in db.execute(sa.select(app, hour).where(app.in_(chunk), hour.in_(hours)))
    }.intersection(keys)


def apps_by_hour(db: Connection, hours: Collection[int]) -> Counter[int]:
    """Return how many applications have figures in each of these hours."""
    hour = app_figures.c.hour
    query = sa.select(hour, sa.func.count()).where(hour.in_(hours)).group_by(hour)
    return Counter({row[0]: row[1] for row in db.execute(query)})


def fullest(db: Connection, since: int, limit: int) -> list[tuple[str, StoredFigures]]:
    """Return the names and figures of approved machines, those with the fullest disks first."""
    own = machine.c.machine_id == machine_figures.c.machine_id
    # With a join, SQLite might read all machines and sort them.
    alias = sa.select(machine.c.alias).where(own, machine.c.trust != Trust.PENDING)
    query = (
        sa.select(alias.scalar_subquery(), machine_figures)
        .where(machine_figures.c.minute >= since, sa.exists(alias))
        .order_by(machine_figures.c.disk.desc())
        .limit(limit)
    )
    return [(row[0] or row[1], StoredFigures._make(row[1:])) for row in db.execute(query)]


def of_app(db: Connection, app: str, first: int, last: int) -> dict[int, Usage]:
    """Return an application's usage in a range of hours, the oldest first."""
    hour = app_figures.c.hour
    query = sa.select(hour, *_USAGE).where(app_figures.c.app == app, hour.between(first, last))
    return {row[0]: Usage._make(row[1:]) for row in db.execute(query.order_by(hour))}


def totals(db: Connection, limit: int) -> dict[str, Usage]:
    """Return all requests of the busiest applications."""
    query = sa.select(app_figures.c.app, *_USAGE).where(app_figures.c.hour == TOTAL)
    query = query.order_by(app_figures.c.requests.desc(), app_figures.c.app).limit(limit)
    return {row[0]: Usage._make(row[1:]) for row in db.execute(query)}


def prune(db: Connection, now: int) -> None:
    """Delete what is older than a week, and what a wrong clock has put into the future."""
    oldest = now - WEEK - HOUR
    db.execute(machine_figures.delete().where(machine_figures.c.minute < oldest))
    hour = app_figures.c.hour
    is_kept = hour.between(oldest // HOUR, (now + WEEK) // HOUR)
    db.execute(app_figures.delete().where(hour != TOTAL, ~is_kept))
    others = app_figures.alias()
    in_use = sa.select(others.c.app).where(others.c.hour != TOTAL)
    db.execute(app_figures.delete().where(hour == TOTAL, app_figures.c.app.not_in(in_use)))
