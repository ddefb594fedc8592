"""The last full health report of each machine, as the JSON that it has sent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.store import apps, machines
from proa.server.store.tables import health_report
from proa.wire.app_report import ReportedApp


class StoredReport(NamedTuple):
    """A report, and when it arrived."""

    at: str
    report: str


class NewReport(NamedTuple):
    """A report as JSON, or "" to forget the last one, and the applications in it."""

    text: str
    apps: Sequence[ReportedApp] = ()


def save(db: Connection, reports: Mapping[str, NewReport], at: str) -> None:
    """Replace the reports of machines, which are given by ID."""
    for ids in machines.chunks(reports):
        db.execute(health_report.delete().where(health_report.c.machine_id.in_(ids)))
        rows = [{"machine_id": key, "at": at, "report": reports[key].text} for key in ids]
        db.execute(health_report.insert(), rows)
        apps.replace(db, {key: reports[key].apps for key in ids})


def get(db: Connection, machine_id: str) -> StoredReport | None:
    """Return the report of a machine."""
    query = sa.select(health_report.c.at, health_report.c.report)
    row = db.execute(query.where(health_report.c.machine_id == machine_id)).first()
    return StoredReport(*row) if row else None
