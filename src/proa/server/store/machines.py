"""Read and change machines. Every change also updates the counts in the table ``cell``."""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import Bucket, Machine, Stage, Status, Trust
from proa.server.store import apps, tables
from proa.server.store.tables import bucket, label, machine, reboot

PRIME = 2**31 - 1
"""Hashes are below this, so that both databases can multiply two of them."""

_CHUNK = 1000
_MACHINE_ID = re.compile(r"[0-9a-f]{32}")
_DIGITS = re.compile(r"0*([0-9]+)")
# In characters. PostgreSQL limits the size of what an index has of one machine.
_MAX_SORT_KEY = 200
_SEEN = ("last_seen", "due", "number")
_BY_IDS = machine.select().where(machine.c.machine_id.in_(sa.bindparam("ids", expanding=True)))
_UPDATE = machine.update().where(machine.c.machine_id == sa.bindparam("id"))
_TOTAL = sa.select(sa.func.sum(bucket.c.machines))
_ALL_BUCKETS = bucket.select()
_BUCKETS_OF_GROUPS = _ALL_BUCKETS.where(
    bucket.c.group_name.in_(sa.bindparam("groups", expanding=True))
)
_DELETE_EMPTY_BUCKETS = bucket.delete().where(bucket.c.machines == 0)
_BUCKET_COLUMNS = [machine.c[name] for name in Bucket._fields]
_FIRST_IN_BUCKET = (
    sa.select(machine.c.machine_id)
    .where(*(column == sa.bindparam(column.name) for column in _BUCKET_COLUMNS))
    .order_by(machine.c.sort_name, machine.c.machine_id)
    .limit(sa.bindparam("limit"))
)
_REFUSED = (
    sa.select(machine.c.enrolment_problem, sa.func.count())
    .where(tables.REFUSED, machine.c.missing == 0, machine.c.trust != Trust.SIGNED)
    .group_by(machine.c.enrolment_problem)
)
# Dictionaries are faster than calling the enums, and each update check reads a machine.
_STATUSES = {status.value: status for status in Status}
_TRUSTS = {trust.value: trust for trust in Trust}
_STAGES = {stage.value: stage for stage in Stage}
_STATUS_INDEX = Bucket._fields.index("status")
_TRUST_INDEX = Bucket._fields.index("trust")
_STAGE_INDEX = Bucket._fields.index("stage")

Change = tuple[Machine | None, Machine]
"""A machine as it is stored, or None, and as it will be."""


def hash_of(text: str) -> int:
    """Return a number from 1 to ``PRIME`` - 1 that depends on a text."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8]) % (PRIME - 1) + 1


def sort_key(text: str) -> str:
    """Return a key that ignores case, and by which sim-2 comes before sim-10."""
    key = _DIGITS.sub(lambda digits: f"{len(digits[1]):03}{digits[1]}", text.casefold())
    return key[:_MAX_SORT_KEY]


def get(db: Connection, ids: Collection[str]) -> dict[str, Machine]:
    """Return those of the machines that the server knows, by ID."""
    rows = (row for part in chunks(ids) for row in db.execute(_BY_IDS, {"ids": part}).all())
    return {loaded.machine_id: loaded for loaded in map(from_row, rows)}


def named(db: Connection, name: str) -> list[Machine]:
    """Return the machine with this ID, and the first ones with this alias, the approved first.

    Anybody can invent an ID that is another machine's alias, so only a real one hides the aliases.
    """
    by_id = get(db, [name])
    if name and not (by_id and _MACHINE_ID.fullmatch(name)):
        query = machine.select().where(machine.c.alias == name)
        rows = db.execute(query.order_by(machine.c.trust == Trust.PENDING).limit(20))
        by_id |= {loaded.machine_id: loaded for loaded in map(from_row, rows)}
    return list(by_id.values())


def save(db: Connection, changes: Iterable[Change]) -> None:
    """Add and change machines. Each may occur once."""
    new: list[dict[str, Any]] = []
    changed: list[dict[str, Any]] = []
    seen: list[dict[str, Any]] = []  # only the fields in _SEEN have changed
    affect_apps: list[str] = []
    counts = Counter[Bucket]()
    for before, after in changes:
        if before and before[: -len(_SEEN)] == after[: -len(_SEEN)]:
            # SQLite rewrites the indexes of all columns that are set, even to the same value.
            values = {"last_seen": after.last_seen, "due": after.due, "number": after.number}
            seen.append(values | {"id": after.machine_id})
            continue
        row = after._asdict() | {"sort_name": sort_key(after.name)}
        counts[after.bucket] += 1
        if before:
            counts[before.bucket] -= 1
            row["id"] = row.pop("machine_id")
            changed.append(row)
            if _for_apps(before) != _for_apps(after):
                affect_apps.append(after.machine_id)
        else:
            new.append(row)
    for statement, rows in ((machine.insert(), new), (_UPDATE, changed), (_UPDATE, seen)):
        if rows:
            db.execute(statement, rows)
    _add_to_counts(db, counts)
    for part in chunks(affect_apps):
        apps.refresh(db, part)


def _for_apps(stored: Machine) -> tuple[object, ...]:
    """Return what the rows of a machine's applications depend on."""
    return stored.alias, stored.trust, stored.missing, stored.off, bool(stored.health_digest)


def update(db: Connection, which: sa.ColumnElement[bool], **values: Any) -> int:
    """Change all machines that match to the same values. Return their number."""
    return _move(db, which, matching(db, which), values)


def change(db: Connection, ids: Collection[str], **values: Any) -> None:
    """Change machines to the same values."""
    for part in chunks(sorted(ids)):
        which = machine.c.machine_id.in_(part)
        # With GROUP BY, SQLite would read the index of all machines.
        rows = Counter(map(tuple, db.execute(sa.select(*_BUCKET_COLUMNS).where(which))))
        _move(db, which, _buckets((*row, number) for row, number in rows.items()), values)


def _move(
    db: Connection, which: sa.ColumnElement[bool], old: Mapping[Bucket, int], values: dict[str, Any]
) -> int:
    moved = {name: value for name, value in values.items() if name in Bucket._fields}
    counts = Counter[Bucket]()
    for source, number in old.items():
        counts[source] -= number
        counts[source._replace(**moved)] += number
    if old:
        affect_apps = (
            apps.machines_among(db, which) if moved.keys() & {"trust", "missing", "off"} else []
        )
        db.execute(machine.update().where(which).values(values))
        for part in chunks(affect_apps):
            apps.refresh(db, part)
    _add_to_counts(db, counts)
    return sum(old.values())


def approve(db: Connection, groups: Collection[str] | None) -> int:
    """Trust the machines of some or all groups, unless revoked. Return how many have changed."""
    condition: sa.ColumnElement[bool] = machine.c.revoked == 0
    if groups is not None:
        condition &= machine.c.group_name.in_(groups)
    has_key = machine.c.public_key != ""
    trust = machine.c.trust
    signed = update(db, condition & has_key & (trust != Trust.SIGNED), trust=Trust.SIGNED)
    return signed + update(db, condition & (trust == Trust.PENDING), trust=Trust.UNSIGNED)


def remove(db: Connection, gone: Machine) -> None:
    """Delete a machine with its events, labels and applications, and its permission to reboot."""
    apps.replace(db, {gone.machine_id: ()})
    for table in (machine, reboot):
        db.execute(table.delete().where(table.c.machine_id == gone.machine_id))
    _add_to_counts(db, {gone.bucket: -1})


def overdue(db: Connection, seconds: int, limit: int, seen_since: str = "") -> list[str]:
    """Return the IDs of machines that should have been heard from. This reads all machines.

    With ``seen_since``, only those count that have reported since, and that no rollout judges.
    """
    late = (machine.c.due < seconds) & (machine.c.missing == 0)
    if seen_since:
        is_unjudged = (machine.c.rollout == 0) | (machine.c.settled == 1)
        late &= (machine.c.last_seen >= seen_since) & is_unjudged
    return list(db.execute(sa.select(machine.c.machine_id).where(late).limit(limit)).scalars())


def mark_missing(db: Connection, ids: Collection[str], seconds: int) -> list[Machine]:
    """Mark those of the machines as missing that are still overdue, and return them."""
    late = [
        stored for stored in get(db, ids).values() if stored.due < seconds and not stored.missing
    ]
    change(db, [stored.machine_id for stored in late], missing=1)
    return late


def gone(db: Connection, which: Bucket, before: int) -> Iterator[Machine]:
    """Yield a bucket's machines that were due before a time, unless a cluster or lock has them."""
    members = tables.cluster_machine
    is_member = sa.exists().where(
        members.c.machine_id == machine.c.machine_id, members.c.expelled == 0
    )
    holds_lock = sa.exists().where(reboot.c.machine_id == machine.c.machine_id)
    query = machine.select().where(
        in_bucket(which), machine.c.due < before, ~is_member, ~holds_lock
    )
    return map(from_row, db.execute(query))


def buckets(db: Connection, groups: Collection[str] | None = None) -> dict[Bucket, int]:
    """Return the number of machines in each bucket of some or all groups."""
    if groups is None:
        return _buckets(db.execute(_ALL_BUCKETS).all())
    return _buckets(db.execute(_BUCKETS_OF_GROUPS, {"groups": list(groups)}).all())


def matching(db: Connection, which: sa.ColumnElement[bool]) -> dict[Bucket, int]:
    """Count the machines that match by their bucket. This may read all machines."""
    counted = sa.select(*_BUCKET_COLUMNS, sa.func.count()).where(which).group_by(*_BUCKET_COLUMNS)
    return _buckets(db.execute(counted))


def last_report(db: Connection, which: sa.ColumnElement[bool]) -> str:
    """Return when any of the machines that match has last reported, or ""."""
    return db.execute(sa.select(sa.func.max(machine.c.last_seen)).where(which)).scalar() or ""


def examples(db: Connection, selected: Iterable[Bucket], limit: int) -> list[Machine]:
    """Return the first machines of some buckets."""
    result: list[Machine] = []
    for values in map(Bucket._asdict, selected):
        ids = db.execute(_FIRST_IN_BUCKET, values | {"limit": limit - len(result)}).scalars().all()
        by_id = get(db, ids)
        result += (by_id[machine_id] for machine_id in ids)
        if len(result) == limit:
            break
    return result


def count_faulty(db: Connection) -> dict[tuple[str, int], int]:
    """Count the machines that are unhealthy by themselves, by ``group_name`` and ``missing``."""
    keys = (machine.c.group_name, machine.c.missing)
    counted = sa.select(*keys, sa.func.count()).where(tables.FAULTY).group_by(*keys)
    return {(row[0], row[1]): row[2] for row in db.execute(counted)}


def faulty_examples(db: Connection, group: str, limit: int) -> list[Machine]:
    """Return the first of those machines in a group."""
    order = (machine.c.missing, machine.c.sort_name, machine.c.machine_id)
    query = machine.select().where(tables.FAULTY, machine.c.group_name == group)
    return list(map(from_row, db.execute(query.order_by(*order).limit(limit))))


def refused_enrolments(db: Connection) -> dict[str, int]:
    """Count the running machines that are not enrolled, by why their token was refused."""
    return {row[0]: row[1] for row in db.execute(_REFUSED)}


def pending_buckets(db: Connection) -> dict[Bucket, int]:
    """Return the number of machines in each bucket of pending machines."""
    return _buckets(db.execute(bucket.select().where(bucket.c.trust == Trust.PENDING)))


def versions_seen(db: Connection, since: str, *, pending: bool) -> list[tuple[str, str, int]]:
    """Count recent machines by their running and their staged version. This reads all machines."""
    versions = (machine.c.version, machine.c.next_version)
    counted = sa.select(*versions, sa.func.count()).where(machine.c.last_seen >= since)
    if not pending:
        counted = counted.where(machine.c.trust != Trust.PENDING)
    return [(row[0], row[1], row[2]) for row in db.execute(counted.group_by(*versions))]


def total(db: Connection) -> int:
    """Return the number of machines."""
    return int(db.execute(_TOTAL).scalar() or 0)


def recount(db: Connection) -> None:
    """Count all machines again."""
    db.execute(bucket.delete())
    counted = sa.select(*_BUCKET_COLUMNS, sa.func.count()).group_by(*_BUCKET_COLUMNS)
    db.execute(bucket.insert().from_select(bucket.c.keys(), counted))


def fill_sort_names(db: Connection) -> None:
    """Set ``sort_name`` of all machines."""
    names = db.execute(sa.select(machine.c.machine_id, machine.c.alias)).all()
    for part in chunks(names):
        rows = [{"id": key, "sort_name": sort_key(alias or key)} for key, alias in part]
        db.execute(_UPDATE, rows)


def in_bucket(values: Bucket) -> sa.ColumnElement[bool]:
    """Return the condition for the machines of a bucket. An index has them by alias and ID."""
    return sa.and_(
        *(column == value for column, value in zip(_BUCKET_COLUMNS, values, strict=True))
    )


def in_stage_before(seconds: int) -> sa.ColumnElement[bool]:
    """Return the condition for the machines that have reached their stage before a time."""
    return machine.c.stage_since < seconds


def expected_in(groups: Collection[str]) -> sa.ColumnElement[bool]:
    """Return the condition for the approved machines of some groups that are not missing."""
    is_approved = machine.c.trust != Trust.PENDING
    return machine.c.group_name.in_(groups) & is_approved & (machine.c.missing == 0)


def first_seen_before(time: str) -> sa.ColumnElement[bool]:
    """Return the condition for the machines whose first report came before a time."""
    return machine.c.first_seen < time


def last_seen_before(time: str) -> sa.ColumnElement[bool]:
    """Return the condition for the machines that have not reported since a time."""
    return machine.c.last_seen < time


def has_key() -> sa.ColumnElement[bool]:
    """Return the condition for the machines that sign their reports."""
    return machine.c.public_key != ""


def has_not_staged(version: str) -> sa.ColumnElement[bool]:
    """Return the condition for the machines that have not staged a version."""
    return machine.c.next_version != version


def labels(db: Connection, ids: Collection[str]) -> dict[str, dict[str, str]]:
    """Return the labels of machines by ID."""
    by_machine: dict[str, dict[str, str]] = {machine_id: {} for machine_id in ids}
    query = label.select().where(label.c.machine_id.in_(ids)).order_by(label.c.name)
    for machine_id, name, value in db.execute(query):
        by_machine[machine_id][name] = value
    return by_machine


def labelled(db: Connection, name: str) -> list[Machine]:
    """Return the machines that have a label, with any value."""
    ids = sa.select(label.c.machine_id).where(label.c.name == name)
    return list(map(from_row, db.execute(machine.select().where(machine.c.machine_id.in_(ids)))))


def save_label(db: Connection, machine_id: str, name: str, value: str | None) -> None:
    """Set a label of a machine, or remove it."""
    if value is None:
        db.execute(label.delete().where(label.c.machine_id == machine_id, label.c.name == name))
    else:
        tables.save(db, label, machine_id=machine_id, name=name, value=value)


def from_row(row: Sequence[Any]) -> Machine:
    """Return the machine in a row of its table."""
    return Machine._make(_typed(row))


def chunks[T](items: Iterable[T]) -> Iterator[list[T]]:
    """Yield the items in parts that fit into a statement."""
    whole = list(items)
    return (whole[start : start + _CHUNK] for start in range(0, len(whole), _CHUNK))


def _typed(row: Sequence[Any]) -> list[Any]:
    """Return the values of a machine or a bucket, with enums instead of their texts."""
    values = list(row)
    values[_STATUS_INDEX] = _STATUSES[row[_STATUS_INDEX]]
    values[_TRUST_INDEX] = _TRUSTS[row[_TRUST_INDEX]]
    values[_STAGE_INDEX] = _STAGES[row[_STAGE_INDEX]]
    return values


def _buckets(rows: Iterable[Sequence[Any]]) -> dict[Bucket, int]:
    return {Bucket._make(_typed(row[:-1])): row[-1] for row in rows}


def _add_to_counts(db: Connection, counts: Mapping[Bucket, int]) -> None:
    if rows := [key._asdict() | {"machines": number} for key, number in counts.items() if number]:
        tables.add_up(db, bucket, "machines", rows)
        db.execute(_DELETE_EMPTY_BUCKETS)
