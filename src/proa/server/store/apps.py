"""Which applications run on which machines. Every change also updates the counts.

The sentences and URLs of an application are only in its machine's health report.

A server of 0.3.0 fails on values that it does not know, and must work after a rollback. So later
values are ``marks``, which ``app_count`` lacks. Few rows have any, so an index counts them.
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
from proa.wire.app_report import AppHealth, ReportedApp, WarningKind

_OFF = "off"
"""The mark of applications on a machine that has shut down on purpose."""
_HIDDEN = ""
"""The health of applications on a machine that is no longer approved."""
_DOWN = (AppHealth.UNHEALTHY, AppHealth.FAILED)
_COUNTED_WARNINGS = (
    WarningKind.BACKUP_FAILED,
    WarningKind.BACKUP_OVERDUE,
    WarningKind.NOT_DEPLOYED,
    WarningKind.UPDATE_FAILED,
    WarningKind.CERTIFICATE,
)


class AppBucket(NamedTuple):
    """The properties by which the instances of applications are counted."""

    app: str
    revision: int
    health: str
    """A value of ``AppHealth`` that also takes the state of the machine into account."""
    warnings: str
    """Values of ``WarningKind``, separated by spaces."""
    marks: str = ""
    """More of them, and whether the machine is off."""

    @property
    def warning_kinds(self) -> list[WarningKind]:
        words = f"{self.warnings} {self.marks}".split()
        return [kind for kind in WarningKind if kind in words]

    @property
    def is_off(self) -> bool:
        return _OFF in self.marks.split()


class _Instance(NamedTuple):
    """A row of the table ``app_instance``: one application on one machine."""

    app: str
    revision: int
    health: str
    warnings: str
    machine_id: str
    sort_name: str
    reported_health: str
    marks: str
    lacks_backup: int

    @property
    def bucket(self) -> AppBucket:
        """The row of ``app_count`` that includes it."""
        return AppBucket(self.app, self.revision, self.health, self.warnings)


_OF_MACHINES = sa.select(*(app_instance.c[name] for name in _Instance._fields)).where(
    app_instance.c.machine_id.in_(sa.bindparam("ids", expanding=True))
)
_BUCKET_COLUMNS = [app_instance.c[name] for name in AppBucket._fields]
_MARKED = (
    sa.select(*_BUCKET_COLUMNS, sa.func.count()).where(tables.MARKED).group_by(*_BUCKET_COLUMNS)
)
_OTHER = app_count.alias().c
_MAY_HAVE_PROBLEM = _OTHER.health.in_((*_DOWN, AppHealth.MISSING)) | (_OTHER.warnings != "")
_IN_TROUBLE = app_count.select().where(
    app_count.c.app.in_(
        sa.union(
            sa.select(_OTHER.app).where(_MAY_HAVE_PROBLEM),
            sa.select(app_instance.c.app).where(tables.MARKED).distinct(),
        )
    )
)


def replace(db: Connection, reported: Mapping[str, Sequence[ReportedApp]]) -> None:
    """Replace the applications of up to 1,000 machines, which are given by ID.

    One that has moved counts only while it has a warning, with a health that 0.3.0 knows.
    """
    instances = [
        _Instance(
            app=app.name,
            revision=app.revision,
            health=app.health,
            warnings=_kinds(app, counted=True),
            machine_id=machine_id,
            sort_name="",
            reported_health=AppHealth.UNKNOWN if app.health is AppHealth.MOVED else app.health,
            marks=_kinds(app, counted=False),
            lacks_backup=int(app.lacks_backup),
        )
        for machine_id, apps in reported.items()
        for app in apps
        if app.health is not AppHealth.MOVED or app.warnings
    ]
    _save(db, _stored(db, reported.keys()), instances)


def _kinds(app: ReportedApp, *, counted: bool) -> str:
    kinds = (warning.kind for warning in app.warnings)
    return " ".join(sorted(kind for kind in kinds if (kind in _COUNTED_WARNINGS) == counted))


def mark_off(db: Connection) -> None:
    """Mark the applications of the machines that a server of 0.3.0 has seen shut down."""
    is_off = app_instance.c.machine_id.in_(
        sa.select(machine.c.machine_id).where(machine.c.off == 1)
    )
    db.execute(app_instance.update().where(is_off, app_instance.c.marks == "").values(marks=_OFF))


def machines_with_marks(db: Connection) -> set[str]:
    """Return the IDs of the machines that have warnings which 0.3.0 does not know."""
    marked = sa.select(app_instance.c.machine_id).where(tables.MARKED, app_instance.c.marks != _OFF)
    return set(db.scalars(marked))


def refresh(db: Connection, ids: Collection[str]) -> None:
    """Follow a change of the name, the trust or the presence of up to 1,000 machines."""
    instances = _stored(db, ids)
    _save(db, instances, instances)


def machines_among(db: Connection, which: sa.ColumnElement[bool]) -> list[str]:
    """Return the IDs of the machines that match a condition and have applications."""
    has_apps = sa.exists().where(app_instance.c.machine_id == machine.c.machine_id)
    return list(db.execute(sa.select(machine.c.machine_id).where(which, has_apps)).scalars())


def buckets(db: Connection, app: str = "", *, in_trouble: bool = False) -> dict[AppBucket, int]:
    """Return the number of approved machines in each bucket of one or all applications.

    ``in_trouble`` selects the applications that may have a problem on any machine.
    """
    query, marked = _IN_TROUBLE if in_trouble else app_count.select(), _MARKED
    if app:
        query = query.where(app_count.c.app == app)
        marked = marked.where(app_instance.c.app == app)
    counts = Counter({AppBucket(*row[:-1]): row[-1] for row in db.execute(query)})
    for *key, number in db.execute(marked):
        counts[AppBucket(*key)] = number
        counts[AppBucket(*key[:-1])] -= number
    return {bucket: n for bucket, n in counts.items() if n and bucket.health != _HIDDEN}


def without_backup(db: Connection) -> dict[str, int]:
    """Return on how many machines applications have data, and no backups, by name."""
    name = app_instance.c.app
    counted = sa.select(name, sa.func.count()).where(tables.LACKS_BACKUP).group_by(name)
    return {row[0]: row[1] for row in db.execute(counted.order_by(name))}


def present_health(reported: str, *, missing: int, health_digest: str) -> AppHealth:
    """Return the health of an application, given the state of its machine."""
    if reported == AppHealth.MOVED:
        return AppHealth.MOVED
    if missing:
        return AppHealth.MISSING
    # Without a digest, the report is outdated, for example after a reboot.
    return AppHealth(reported) if health_digest or reported in _DOWN else AppHealth.UNKNOWN


def in_bucket(
    db: Connection, bucket: AppBucket, limit: int, after: tuple[str, str] = ("", "")
) -> list[tuple[str, str]]:
    """Return the sort name and the ID of the next machines in a bucket."""
    order = (app_instance.c.sort_name, app_instance.c.machine_id)
    query = (
        sa.select(*order)
        .where(*(app_instance.c[name] == value for name, value in bucket._asdict().items()))
        .where(sa.tuple_(*order) > sa.tuple_(*map(sa.literal, after)))
        .where(tables.MARKED if bucket.marks else sa.true())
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
    columns = ("machine_id", "sort_name", "trust", "missing", "off", "health_digest")
    query = sa.select(*(machine.c[name] for name in columns))
    result = set()
    for row in db.execute(query.where(machine.c.machine_id.in_(by_machine))):
        for instance in by_machine[row.machine_id]:
            health: str = present_health(
                instance.reported_health, missing=row.missing, health_digest=row.health_digest
            )
            marks = set(instance.marks.split()) - {_OFF} | ({_OFF} if row.off else set())
            new = instance._replace(
                health=health, sort_name=row.sort_name, marks=" ".join(sorted(marks))
            )
            if row.trust == Trust.PENDING:
                new = new._replace(health=_HIDDEN, lacks_backup=0)
            result.add(new)
    return result


def _add_to_counts(db: Connection, counts: Mapping[AppBucket, int]) -> None:
    names = app_count.c.keys()
    rows = [dict(zip(names, (*key[:-1], n), strict=True)) for key, n in counts.items() if n]
    if rows:
        tables.add_up(db, app_count, "machines", rows)
    if reduced := [{"name": bucket.app} for bucket, number in counts.items() if number < 0]:
        is_empty = (app_count.c.app == sa.bindparam("name")) & (app_count.c.machines == 0)
        db.execute(app_count.delete().where(is_empty), reduced)
