"""Find machines without reading all of them. Callers first choose the buckets to search in."""

from __future__ import annotations

import functools
import heapq
import ipaddress
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import Bucket, Health, Machine, Status
from proa.server.store import machines
from proa.server.store.machines import in_bucket
from proa.server.store.tables import event, label, machine

MAX_MATCHES = 2000
"""How many machines a text is looked for in, for each kind of match."""

MAX_UNINDEXED = 10_000
"""How many machines can be sorted by a key that is not ``INDEXED``."""

Position = tuple[str, str, str]
"""Where a machine is in an :class:`Order`: the rank of its bucket, its key, and its ID."""


class SortKey(StrEnum):
    """What sorts the machines whose buckets have the same rank."""

    ALIAS = "alias"
    NAME = "sort_name"
    ADDRESS = "address"
    LAST_SEEN = "last_seen"


INDEXED = (SortKey.ALIAS, SortKey.NAME)
"""An index has the machines of each bucket in the order of these keys."""

_NAME = (machine.c.alias, machine.c.machine_id)
_IN_BUCKET = sa.and_(*(machine.c[name] == sa.bindparam(name) for name in Bucket._fields))
_ADDRESS = sa.func.coalesce(sa.func.nullif(machine.c.address, ""), machine.c.ip)


@dataclass(frozen=True)
class Order:
    """Machines are sorted by the ``rank`` of their bucket, then by ``key``, then by ID."""

    rank: Callable[[Bucket], str]
    key: SortKey
    descending: bool = False

    def follows(self, position: Position, other: Position | None) -> bool:
        """Return whether a position comes after another. All come after None."""
        return other is None or (position < other if self.descending else position > other)


BY_GROUP = Order(lambda bucket: bucket.group_name, SortKey.ALIAS)


@dataclass(frozen=True)
class Page:
    """A page of machines."""

    machines: list[Machine]
    total: int
    """The number of machines on all pages. It is a minimum unless ``exact``."""
    exact: bool
    next: Position | None
    """The position of the last machine, if more follow."""


def in_buckets(
    db: Connection, buckets: Mapping[Bucket, int], order: Order, after: Position | None, limit: int
) -> Page:
    """Return a page of the machines in some buckets."""
    by_rank = defaultdict[str, list[Bucket]](list)
    for bucket in buckets:
        by_rank[order.rank(bucket)].append(bucket)
    positions: list[Position] = []
    for rank in sorted(by_rank, reverse=order.descending):
        continues = after is not None and rank == after[0]
        if not continues and not order.follows((rank, "", ""), after):
            continue
        start = after if continues else None
        remaining = limit + 1 - len(positions)
        runs = [_in_bucket(db, bucket, order, start, remaining) for bucket in by_rank[rank]]
        positions += itertools.islice(heapq.merge(*runs, reverse=order.descending), remaining)
        if len(positions) > limit:
            break
    return _page(db, positions, limit, sum(buckets.values()), exact=True)


def _in_bucket(
    db: Connection, bucket: Bucket, order: Order, after: Position | None, limit: int
) -> list[Position]:
    """Return the first positions in a bucket. ``after`` has the bucket's rank."""
    rank = order.rank(bucket)
    if order.key not in INDEXED:
        query = sa.select(_column(order.key), machine.c.machine_id).where(_IN_BUCKET)
        rows = db.execute(query, bucket._asdict())
        positions = (
            (rank, _sortable(order.key, value), machine_id) for value, machine_id in rows.all()
        )
        return _first(positions, order, after, limit)
    values = bucket._asdict() | {"limit": limit}
    if after:
        values |= {"after_key": after[1], "after_id": after[2]}
    query = _from_index(order.key, descending=order.descending, continues=after is not None)
    return [(rank, value, machine_id) for value, machine_id in db.execute(query, values).all()]


@functools.cache
def _from_index(key: SortKey, *, descending: bool, continues: bool) -> sa.Select[str, str]:
    """Return the query for the next machines of a bucket."""
    columns = (machine.c[key], machine.c.machine_id)
    query = sa.select(*columns).where(_IN_BUCKET).limit(sa.bindparam("limit"))
    if continues:
        own = sa.tuple_(*columns)
        after = sa.tuple_(sa.bindparam("after_key"), sa.bindparam("after_id"))
        query = query.where(own < after if descending else own > after)
    return query.order_by(*(column.desc() if descending else column for column in columns))


def matching(
    db: Connection,
    buckets: Collection[Bucket],
    text: str,
    labels: Mapping[str, str],
    order: Order,
    after: Position | None,
    limit: int,
) -> Page:
    """Return a page of those machines in some buckets that have the labels, and match the text."""
    ids, exact = _matching_ids(db, text, buckets) if text else (None, True)
    for name, value in labels.items():
        query = sa.select(label.c.machine_id).where(label.c.name == name, label.c.value == value)
        labelled = set(db.execute(query).scalars())
        ids = labelled if ids is None else ids & labelled
    ranks: dict[Sequence[Any], str] = {bucket: order.rank(bucket) for bucket in buckets}
    bucket_columns = (machine.c[name] for name in Bucket._fields)
    keys = sa.select(*bucket_columns, _column(order.key), machine.c.machine_id)
    parts = (keys.where(machine.c.machine_id.in_(part)) for part in machines.chunks(ids or ()))
    rows = (row for part in parts for row in db.execute(part).all())
    positions = [
        (ranks[row[:-2]], _sortable(order.key, row[-2]), row[-1])
        for row in rows
        if row[:-2] in ranks
    ]
    return _page(db, _first(positions, order, after, limit + 1), limit, len(positions), exact=exact)


def _column(key: SortKey) -> sa.ColumnElement[str]:
    return _ADDRESS if key is SortKey.ADDRESS else machine.c[key]


def _sortable(key: SortKey, value: str) -> str:
    """Return a column's value as text that sorts correctly. IPv4 comes before IPv6."""
    if key is not SortKey.ADDRESS:
        return value
    try:
        address = ipaddress.ip_address(value)
    except ValueError:
        return ""
    return f"{address.version}{address.packed.hex()}"


def _first(
    positions: Iterable[Position], order: Order, after: Position | None, limit: int
) -> list[Position]:
    choose = heapq.nlargest if order.descending else heapq.nsmallest
    return choose(limit, (position for position in positions if order.follows(position, after)))


def _page(
    db: Connection, positions: Sequence[Position], limit: int, total: int, *, exact: bool
) -> Page:
    """Return the machines at the first ``limit`` positions."""
    ids = [machine_id for _, _, machine_id in positions[:limit]]
    by_id = machines.get(db, ids)
    last = positions[limit - 1] if len(positions) > limit else None
    return Page(
        machines=[by_id[machine_id] for machine_id in ids], total=total, exact=exact, next=last
    )


def _matching_ids(db: Connection, text: str, buckets: Iterable[Bucket]) -> tuple[set[str], bool]:
    """Return the IDs of the machines that match a text, and whether these are all."""
    ids = sa.select(machine.c.machine_id)
    queries = [
        ids.where(column >= text, column < f"{text}\U0010ffff").order_by(column)
        for column in (machine.c.alias, machine.c.machine_id, machine.c.ip, machine.c.address)
    ]
    name, has_value, value = text.partition("=")
    same_value = label.c.value == value if has_value else sa.true()
    queries.append(sa.select(label.c.machine_id).where(label.c.name == name, same_value))
    has_text = event.c.reason.icontains(text, autoescape=True)
    reported = sa.exists().where(event.c.machine_id == machine.c.machine_id, has_text)
    has_problem = machine.c.health_problem.icontains(text, autoescape=True)
    for bucket in buckets:
        if bucket.version == text:
            queries.append(ids.where(in_bucket(bucket)))
            continue
        if bucket.status in (Status.FAILED, Status.ROLLED_BACK, Status.DEFERRED):
            queries.append(ids.where(in_bucket(bucket), reported))
        if bucket.health == Health.UNHEALTHY:
            queries.append(ids.where(in_bucket(bucket), has_problem))
    results = [db.execute(query.limit(MAX_MATCHES)).scalars().all() for query in queries]
    return set().union(*results), all(len(some) < MAX_MATCHES for some in results)


def commonest(
    db: Connection, buckets: Iterable[Bucket], field: str
) -> list[tuple[str, int, tuple[str, str]]]:
    """Return a field's values in some buckets, each with its count and a machine's name and ID."""
    counts = Counter[str]()
    examples = dict[str, tuple[str, str]]()
    for bucket in buckets:
        some = sa.select(machine.c[field], *_NAME).where(in_bucket(bucket)).limit(MAX_MATCHES)
        for value, alias, machine_id in db.execute(some):
            counts[value] += 1
            examples.setdefault(value, (alias or machine_id, machine_id))
    return [(value, number, examples[value]) for value, number in counts.most_common()]
