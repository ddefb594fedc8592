"""Which applications run on which machines. Every change also updates the counts.

The sentences and URLs of an application are only in its machine's health report.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import Trust
from proa.server.store import tables
from proa.server.store.tables import app_count, app_instance, machine
from proa.wire.app_report import AppHealth, ReportedApp

_HIDDEN = ""
"""The health of applications on a machine that is no longer approved."""


class AppBucket(NamedTuple):
    """The properties by which the instances of applications are counted."""

    app: str
    revision: int
    health: str
    """A value of ``AppHealth`` that also takes the state of the machine into account."""
    warnings: str
    """Values of ``WarningKind``, separated by spaces."""


class _Instance(NamedTuple):
    """A row of the table ``app_instance``: one application on one machine."""

    app: str
    revision: int
    health: str
    warnings: str
    machine_id: str
    sort_name: str
    reported_health: str

    @property
    def bucket(self) -> AppBucket:
        return AppBucket(self.app, self.revision, self.health, self.warnings)


_OF_MACHINES = sa.select(*(app_instance.c[name] for name in _Instance._fields)).where(
    app_instance.c.machine_id.in_(sa.bindparam("ids", expanding=True))
)


def replace(db: Connection, reported: Mapping[str, Sequence[ReportedApp]]) -> None:
    """Replace the applications of up to 1,000 machines, which are given by ID."""
    instances = [
        _Instance(
            app=app.name,
            revision=app.revision,
            health=app.health,
            warnings=" ".join(warning.kind for warning in app.warnings),
            machine_id=machine_id,
            sort_name="",
            reported_health=app.health,
        )
        for machine_id, apps in reported.items()
        for app in apps
    ]
    _save(db, _stored(db, reported.keys()), instances)


def refresh(db: Connection, ids: Collection[str]) -> None:
    """Follow a change of the name, the trust or the presence of up to 1,000 machines."""
    instances = _stored(db, ids)
    _save(db, instances, instances)


def machines_among(db: Connection, which: sa.ColumnElement[bool]) -> list[str]:
    """Return the IDs of the machines that match a condition and have applications."""
    has_apps = sa.exists().where(app_instance.c.machine_id == machine.c.machine_id)
    return list(db.execute(sa.select(machine.c.machine_id).where(which, has_apps)).scalars())


def buckets(db: Connection, app: str = "", *, with_warnings: bool = False) -> dict[AppBucket, int]:
    """Return the number of approved machines in each bucket of one or all applications."""
    query = app_count.select().where(app_count.c.health != _HIDDEN)
    if app:
        query = query.where(app_count.c.app == app)
    if with_warnings:
        query = query.where(app_count.c.warnings != "")
    return {AppBucket._make(row[:-1]): row[-1] for row in db.execute(query)}


def in_bucket(
    db: Connection, bucket: AppBucket, limit: int, after: tuple[str, str] = ("", "")
) -> list[tuple[str, str]]:
    """Return the sort name and the ID of the next machines in a bucket."""
    order = (app_instance.c.sort_name, app_instance.c.machine_id)
    query = (
        sa.select(*order)
        .where(*(app_instance.c[name] == value for name, value in bucket._asdict().items()))
        .where(sa.tuple_(*order) > sa.tuple_(*map(sa.literal, after)))
        .order_by(*order)
        .limit(limit)
    )
    return [(sort_name, machine_id) for sort_name, machine_id in db.execute(query)]


def _stored(db: Connection, ids: Collection[str]) -> list[_Instance]:
    return [_Instance._make(row) for row in db.execute(_OF_MACHINES, {"ids": list(ids)})]


def _save(db: Connection, old: Sequence[_Instance], instances: Sequence[_Instance]) -> None:
    new = _with_machine_states(db, instances)
    removed = set(old) - new
    added = new - set(old)
    counts = Counter(instance.bucket for instance in added)
    counts.subtract(instance.bucket for instance in removed)
    if removed:
        delete = app_instance.delete().where(
            app_instance.c.machine_id == sa.bindparam("id"),
            app_instance.c.app == sa.bindparam("name"),
        )
        db.execute(delete, [{"id": gone.machine_id, "name": gone.app} for gone in removed])
    if added:
        db.execute(app_instance.insert(), [instance._asdict() for instance in added])
    _add_to_counts(db, counts)


def _with_machine_states(db: Connection, instances: Sequence[_Instance]) -> set[_Instance]:
    """Return instances with the names of their machines, and with the health that follows."""
    by_machine = defaultdict[str, list[_Instance]](list)
    for instance in instances:
        by_machine[instance.machine_id].append(instance)
    if not by_machine:
        return set()
    columns = ("machine_id", "sort_name", "trust", "missing", "health_digest")
    query = sa.select(*(machine.c[name] for name in columns))
    result = set()
    for row in db.execute(query.where(machine.c.machine_id.in_(by_machine))):
        for instance in by_machine[row.machine_id]:
            health = instance.reported_health
            if row.trust == Trust.PENDING:
                health = _HIDDEN
            elif row.missing:
                health = AppHealth.MISSING
            elif not row.health_digest:  # the report is outdated, for example after a reboot
                health = AppHealth.UNKNOWN
            result.add(instance._replace(health=health, sort_name=row.sort_name))
    return result


def _add_to_counts(db: Connection, counts: Mapping[AppBucket, int]) -> None:
    rows = [bucket._asdict() | {"machines": number} for bucket, number in counts.items() if number]
    if rows:
        tables.add_up(db, app_count, "machines", rows)
    if reduced := [{"name": bucket.app} for bucket, number in counts.items() if number < 0]:
        is_empty = (app_count.c.app == sa.bindparam("name")) & (app_count.c.machines == 0)
        db.execute(app_count.delete().where(is_empty), reduced)
