"""Find machines without reading all of them. Callers choose cells by the counts of the cells."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import Cell, Machine, Stage, Status
from proa.server.store import machines
from proa.server.store.machines import PRIME, in_cell
from proa.server.store.tables import event, label, machine

MAX_MATCHES = 2000
"""How many machines a text is looked for in, for each kind of match."""

Position = tuple[str, str, str]
"""The group, the alias and the ID of a machine. Listings have this order."""

_NAME = (machine.c.alias, machine.c.machine_id)
_IN_CELL = sa.and_(*(machine.c[name] == sa.bindparam(name) for name in Cell._fields))
_AFTER = sa.tuple_(*_NAME) > sa.tuple_(sa.bindparam("after_alias"), sa.bindparam("after_id"))
_PAGE = sa.select(*_NAME).where(_IN_CELL, _AFTER).order_by(*_NAME).limit(sa.bindparam("limit"))


@dataclass(frozen=True)
class Page:
    """Some machines, and how many there are on all pages. That is a minimum unless ``exact``."""

    machines: list[Machine]
    total: int
    exact: bool = True


def position(one: Machine) -> Position:
    return one.group_name, one.alias, one.machine_id


def in_cells(db: Connection, cells: Mapping[Cell, int], after: Position, limit: int) -> Page:
    """Return a page of the machines in some cells."""
    ids: list[str] = []
    later = sorted(cell for cell in cells if cell.group_name >= after[0])
    for group, members in itertools.groupby(later, lambda cell: cell.group_name):
        alias, machine_id = after[1:] if group == after[0] else ("", "")
        start = {"after_alias": alias, "after_id": machine_id, "limit": limit - len(ids)}
        pages = [map(tuple, db.execute(_PAGE, cell._asdict() | start).all()) for cell in members]
        ids += (one for _, one in itertools.islice(heapq.merge(*pages), limit - len(ids)))
        if len(ids) == limit:
            break
    return Page(sorted(machines.get(db, ids).values(), key=position), sum(cells.values()))


def matching(
    db: Connection,
    cells: Collection[Cell],
    text: str,
    labels: Mapping[str, str],
    after: Position,
    limit: int,
) -> Page:
    """Return a page of those machines in some cells that have the labels, and match the text."""
    ids, exact = _found(db, text, cells) if text else (None, True)
    for name, value in labels.items():
        query = sa.select(label.c.machine_id).where(label.c.name == name, label.c.value == value)
        labelled = set(db.execute(query).scalars())
        ids = labelled if ids is None else ids & labelled
    keys = sa.select(*(machine.c[name] for name in Cell._fields), *_NAME)
    parts = (keys.where(machine.c.machine_id.in_(part)) for part in machines.chunks(ids or ()))
    rows = (row for part in parts for row in db.execute(part).all())
    found = [(row[0], *row[-2:]) for row in rows if row[:-2] in cells]
    page = heapq.nsmallest(limit, (one for one in found if one > after))
    listed = machines.get(db, [machine_id for _, _, machine_id in page])
    return Page(sorted(listed.values(), key=position), len(found), exact)


def _found(db: Connection, text: str, cells: Iterable[Cell]) -> tuple[set[str], bool]:
    """Return the IDs of the machines that match a text, and whether these are all."""
    ids = sa.select(machine.c.machine_id)
    queries = [
        ids.where(column >= text, column < f"{text}\U0010ffff").order_by(column)
        for column in (machine.c.alias, machine.c.machine_id, machine.c.ip)
    ]
    name, has_value, value = text.partition("=")
    same_value = label.c.value == value if has_value else sa.true()
    queries.append(sa.select(label.c.machine_id).where(label.c.name == name, same_value))
    has_text = event.c.reason.icontains(text, autoescape=True)
    reported = sa.exists().where(event.c.machine_id == machine.c.machine_id, has_text)
    for cell in cells:
        if cell.version == text:
            queries.append(ids.where(in_cell(cell)))
        elif cell.status in (Status.FAILED, Status.ROLLED_BACK, Status.DEFERRED):
            queries.append(ids.where(in_cell(cell), reported))
    found = [db.execute(query.limit(MAX_MATCHES)).scalars().all() for query in queries]
    return set().union(*found), all(len(some) < MAX_MATCHES for some in found)


def lowest_ranks(db: Connection, cells: Iterable[Cell], version: str, limit: int) -> list[str]:
    """Return the IDs of the machines in some cells that come first in a rollout of a version.

    The rank is a hash of the machine's ID and the version. Machines that were delayed come last,
    and in turn.
    """
    factor, offset = (machines.hash_of(f"{part} {version}") for part in ("factor", "offset"))
    rank = (machine.c.hash * factor + offset) % PRIME
    ranked: list[Iterable[tuple[int, int, str]]] = []
    for cell in cells:
        delayed = cell.stage is Stage.DELAYED
        order = (machine.c.stage_since if delayed else rank, machine.c.machine_id)
        rows = db.execute(sa.select(*order).where(in_cell(cell)).order_by(*order).limit(limit))
        ranked.append([(delayed, key, machine_id) for key, machine_id in rows])
    return [one for _, _, one in itertools.islice(heapq.merge(*ranked), limit)]


def commonest(
    db: Connection, cells: Iterable[Cell], field: str
) -> list[tuple[str, int, tuple[str, str]]]:
    """Return a field's values in some cells, each with its count and a machine's name and ID."""
    counts, examples = Counter[str](), dict[str, tuple[str, str]]()
    for cell in cells:
        some = sa.select(machine.c[field], *_NAME).where(in_cell(cell)).limit(MAX_MATCHES)
        for value, alias, machine_id in db.execute(some):
            counts[value] += 1
            examples.setdefault(value, (alias or machine_id, machine_id))
    return [(value, number, examples[value]) for value, number in counts.most_common()]
