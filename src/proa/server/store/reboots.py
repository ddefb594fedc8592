"""The machines that have the permission to reboot."""

from __future__ import annotations

from dataclasses import dataclass

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.store import tables
from proa.server.store.tables import machine, reboot


@dataclass(frozen=True)
class Reboot:
    """A machine that reboots. ``name`` is its alias, or its ID if it has none."""

    group: str
    id: str
    name: str
    since: str


def listed(db: Connection, group: str = "") -> list[Reboot]:
    """Return the machines of one or all groups that reboot, the first one first."""
    joined = reboot.outerjoin(machine, machine.c.machine_id == reboot.c.machine_id)
    query = sa.select(reboot, machine.c.alias).select_from(joined).order_by(reboot.c.since)
    rows = db.execute(query.where(reboot.c.group_name == group) if group else query)
    return [Reboot(name, one, alias or one, since) for name, one, since, alias in rows]


def add(db: Connection, group: str, machine_id: str, since: str) -> None:
    """Record that a machine reboots."""
    tables.save(db, reboot, group_name=group, machine_id=machine_id, since=since)


def remove(db: Connection, group: str, machine_id: str) -> None:
    """Record that a machine does not reboot any more."""
    db.execute(
        reboot.delete().where(reboot.c.group_name == group, reboot.c.machine_id == machine_id)
    )
