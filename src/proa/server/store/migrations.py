"""Upgrade the database of an older server. All steps run in one transaction.

The table ``schema_version`` has the number of the schema, because released servers read it to
recognize a database that is too new for them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from datetime import datetime, timedelta

import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations

from proa.server.model import Machine, RolloutState, Stage, Trust, stamp
from proa.server.store import machines, released_schemas, tables

# Machines of released versions check every 45 to 50 minutes.
_LATE = timedelta(hours=2)


def upgrade(db: sa.Connection, schema: int) -> None:
    """Migrate a database from ``schema`` to the current one."""
    for step in released_schemas.STEPS[schema - 1 :]:
        for statement in filter(str.strip, step.split(";")):
            db.exec_driver_sql(statement)
    operations = Operations(MigrationContext.configure(db))
    for number, migrate in _STEPS.items():
        if number > schema:
            migrate(operations, db)
    db.execute(tables.schema_version.update().values(version=tables.SCHEMA))


def _add_rollouts(op: Operations, db: sa.Connection) -> None:
    """Add rollouts, trust, labels and tokens. Older databases are always SQLite."""
    op.add_column("activity", sa.Column("actor", sa.Text, nullable=False, server_default=""))
    for table in ("join_token", "cluster_machine"):
        op.add_column(table, sa.Column("position", sa.Integer, nullable=False, server_default="0"))
        op.execute(
            sa.table(table, sa.column("position")).update().values(position=sa.text("rowid"))
        )
    op.create_index("activity_by_kind", "activity", ["kind", "id"])
    op.create_index("cluster_machine_by_id", "cluster_machine", ["machine_id"])
    for index in ("machine_by_group", "event_by_machine", "event_by_error"):
        op.drop_index(index, if_exists=True)
    op.rename_table("machine", "old_machine")
    op.rename_table("event", "old_event")
    new = (
        tables.machine,
        tables.bucket,
        tables.history,
        tables.label,
        tables.event,
        tables.rollout,
        tables.token,
    )
    tables.metadata.create_all(db, new)
    tables.metadata.create_all(db, (tables.cluster_state, tables.cluster_reporter))
    logins = (tables.account, tables.session, tables.login_link, tables.login_limit)
    tables.metadata.create_all(db, logins)
    _copy(db, "old_machine", tables.machine, _new_fields(db))
    _copy(db, "old_event", tables.event, {"compared": sa.literal("")})
    op.drop_table("old_event")
    op.drop_table("old_machine")
    machines.fill_sort_names(db)
    machines.recount(db)


def _new_fields(db: sa.Connection) -> dict[str, sa.ColumnElement[object]]:
    """Return the values of the fields that old machines lack."""
    driver = db.connection.driver_connection
    assert isinstance(driver, sqlite3.Connection)  # noqa: S101
    driver.create_function("hash_of", 1, machines.hash_of)
    newest = db.exec_driver_sql("SELECT max(last_seen) FROM old_machine").scalar()
    recently = stamp(datetime.fromisoformat(newest) - _LATE) if newest else ""
    return {
        **{name: sa.literal(value) for name, value in Machine._field_defaults.items()},
        "hash": sa.func.hash_of(sa.column("machine_id")),
        "missing": sa.cast(sa.column("last_seen") < recently, sa.Integer),
        "due": sa.literal(int(_LATE.total_seconds())),
    }


def _copy(
    db: sa.Connection, old: str, new: sa.Table, defaults: dict[str, sa.ColumnElement[object]]
) -> None:
    kept = {column["name"] for column in sa.inspect(db).get_columns(old)}
    names = new.c.keys()
    values = (sa.column(name) if name in kept else defaults[name] for name in names)
    db.execute(new.insert().from_select(names, sa.select(*values).select_from(sa.table(old))))


def _add_autopilots(_: Operations, db: sa.Connection) -> None:
    tables.autopilot.create(db)


def _add_health(op: Operations, db: sa.Connection) -> None:
    """Add health, applications, shutdowns, reboot windows, and the index for machines' history."""
    _complete_tables(op, db)
    present = {column["name"] for column in sa.inspect(db).get_columns("join_token")}
    for name in sorted(set(tables.JOIN_TOKEN_TIMES) - present):
        kind = tables.join_token.c[name].type
        op.add_column("join_token", sa.Column(name, kind, nullable=False, server_default=""))
    for index in tables.activity.indexes:
        index.create(db, checkfirst=True)
    # The results that rollouts have accepted must not halt them now.
    finished = sa.select(tables.rollout.c.id).where(tables.rollout.c.state == RolloutState.DONE)
    is_accepted = (tables.machine.c.stage == Stage.HEALTHY) | tables.machine.c.rollout.in_(finished)
    machines.update(db, is_accepted, settled=1)


def _complete_tables(op: Operations, db: sa.Connection) -> None:
    """Add the tables and the fields of machines that are missing, and count machines again."""
    tables.metadata.create_all(db)
    present = {column["name"] for column in sa.inspect(db).get_columns("machine")}
    missing = [name for name in Machine._fields if name not in present]
    if not missing:
        return  # an earlier step has created today's tables
    for name in missing:
        kind = tables.machine.c[name].type
        default = str(Machine._field_defaults[name])
        op.add_column("machine", sa.Column(name, kind, nullable=False, server_default=default))
    for index in tables.machine.indexes:
        index.drop(db, checkfirst=True)
    machines.fill_sort_names(db)
    for index in tables.machine.indexes:
        index.create(db)
    tables.bucket.drop(db, checkfirst=True)
    tables.bucket.create(db)
    machines.recount(db)
    if "revoked" in missing:
        _mark_revoked(db)


def _mark_revoked(db: sa.Connection) -> None:
    """Mark the pending machines whose revocation is in the audit log."""
    entry = tables.activity.c
    ids = sa.select(entry.subject).where(entry.kind == "machine", entry.text == "no longer trusted")
    is_revoked = tables.machine.c.machine_id.in_(ids) & (tables.machine.c.trust == Trust.PENDING)
    db.execute(tables.machine.update().where(is_revoked).values(revoked=1))


# By the schema that each step results in. A released step must keep its effect on the data.
_STEPS: dict[int, Callable[[Operations, sa.Connection], None]] = {
    5: _add_rollouts,
    6: _add_autopilots,
    7: _complete_tables,  # variants and disk problems
    8: _add_health,
}
