"""Invented machines take little room, and change nothing for real ones."""

import pytest
import sqlalchemy as sa

from proa.server import context
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.model import Rules
from proa.server.releases import maintenance
from proa.server.store import activity, history, tables
from proa.server.store import machines as stored
from proa.server.updates import inventory, machines, quota, rollouts
from proa.server.updates.checks import CheckRequest
from proa.wire import report
from proa.wire.errors import UserError
from proa.wire.omaha import Event, Request
from support.fleet import app

FAILURE = Event(3, 0, 44, reason="port 80 does not answer", error_version="1.1.0", log="the log")
LONG = "\N{GRINNING FACE}" * 500
HEAVY = Event(3, 0, 9, LONG, LONG, LONG, log="x" * 32_000, compared="x" * 8000)


@pytest.fixture
def server(update_server):
    update_server.point("alpha", "1.1.0")
    return update_server


def invent(server, apps):
    return server.answer(
        [CheckRequest(Request((request,)), "http://u", "10.0.0.9") for request in apps]
    )


def rows(server, table):
    with server.store.read() as db:
        return db.execute(table.select()).all()


def size(stored_rows):
    return sum(len(str(value).encode()) for row in stored_rows for value in row)


def test_beyond_the_quota_machines_get_updates_and_enrol_but_are_not_listed(server, monkeypatch):
    monkeypatch.setattr(quota, "MAX_MACHINES", 5)
    answers = invent(server, [app(f"m{number}", events=(FAILURE,)) for number in range(9)])
    assert {answer.apps[0].update_check.version for answer in answers} == {"1.1.0"}
    assert len(server.listed()) == len(rows(server, tables.event)) == 5
    assert server.ask(app("late"), server.signature("late")).trust == "pending"
    assert len(server.listed()) == 5

    token = tokens.create_token(server.context, "new", Scope.ENROL).token
    proof = report.token_proof(token, "late", "key of late")
    assert server.ask(app("late"), server.signature("late", token=proof)).trust == "signed"
    machines.approve_machines(server.context, ["m0"])
    server.ask(app("m8"))
    assert len(server.listed()) == 7


def test_a_fleet_that_is_larger_than_the_quota_keeps_its_data(server, monkeypatch):
    """As after an upgrade from a server without approvals."""
    invent(server, [app(f"m{number}", events=(FAILURE,)) for number in range(8)])
    with server.store.write() as db:
        for table in (tables.pending_usage, tables.pending_report):
            db.execute(table.delete())
    before = {table: rows(server, table) for table in (tables.event, tables.activity)}
    for name, limit in {"MAX_MACHINES": 5, "MAX_EVENT_BYTES": 1000, "MAX_REPORTS": 2}.items():
        monkeypatch.setattr(quota, name, limit)
    invent(server, [app(f"m{number}", "1.2.0", events=(FAILURE,) * 8) for number in range(8)])
    for table, old in before.items():
        kept = {row.id for row in rows(server, table)}
        assert kept >= {row.id for row in old}
    assert {machine.version for machine in server.listed()} == {"1.2.0"}
    assert machines.approve_all(server.context).approved == 8


def test_events_share_a_budget_in_which_modest_machines_keep_theirs(server, monkeypatch):
    monkeypatch.setattr(quota, "MAX_MACHINES", 100)
    monkeypatch.setattr(quota, "MAX_EVENT_BYTES", 160_000)
    server.ask(app("approved"))
    machines.approve_all(server.context)
    server.ask(app("approved", events=(HEAVY,)))
    server.ask(app("real", events=(FAILURE,)))
    for _ in range(2):
        invent(server, [app(f"m{number}", events=(HEAVY,) * 64) for number in range(20)])
    pending = [row for row in rows(server, tables.event) if row.machine_id != "approved"]
    assert 20_000 < size(pending) <= 160_000
    assert inventory.failure_log(server.context, "real").log == "the log"
    assert inventory.failure_log(server.context, "approved").log == HEAVY.log


def test_pending_machines_do_not_displace_the_activity_of_approved_ones(server, monkeypatch):
    monkeypatch.setattr(quota, "MAX_REPORTS", 10)
    monkeypatch.setattr(activity, "KEPT_REPORTS", 30)
    server.ask(app("real"))
    machines.approve_all(server.context)
    server.ask(app("real", events=(FAILURE,)))
    for _ in range(10):
        server.ask(app("invented", events=(FAILURE,) * 64))
    reports = [row.subject for row in rows(server, tables.activity) if row.kind == activity.REPORT]
    assert sorted(reports) == ["invented"] * 10 + ["real"]


def test_the_record_of_a_pending_machine_is_small(server):
    fields = ("machine_alias", "version", "track", "board", "oem", "aleph_version", "boot_id")
    texts = dict.fromkeys((*fields, "next_version", "waits_for", "disk_problem"), LONG)
    server.ask(app("m1", **texts))
    server.ask(app(LONG[:128]))
    (row,) = rows(server, tables.machine)
    assert size([row]) < 1100


def test_invented_versions_make_few_buckets_and_leave_room_for_real_ones(server, monkeypatch):
    monkeypatch.setattr(quota, "MAX_UNKNOWN_BUCKETS", 3)
    monkeypatch.setattr(quota, "MAX_BUCKETS", 6)
    invent(server, [app(f"m{number}") for number in range(20)])
    invent(server, [app(f"m{number}", f"9.{number}.0") for number in range(1, 30)])
    assert len(rows(server, tables.bucket)) == 1 + 3
    server.ask(app("m0", "1.1.0"))
    assert server.stored("m0").version == "1.1.0"
    invent(server, [app(f"m{number}", board=f"board-{number}") for number in range(1, 30)])
    with server.store.read() as db:
        buckets = stored.buckets(db)
    assert len(buckets) == 6
    assert quota.is_full(buckets)


def test_an_ordinary_check_needs_no_query_for_the_quota(server):
    server.ask(app())
    statements = []
    with server.store.read() as db:
        sa.event.listen(
            db.engine, "before_cursor_execute", lambda *call: statements.append(call[2])
        )
    server.ask(app())
    assert statements
    assert not [text for text in statements if "FROM cell" in text or "pending_" in text]


def test_invented_machines_cannot_take_the_name_of_an_approved_one(server):
    server.point("alpha", "1.0.0")
    invent(server, [app(f"a{number}", machine_alias="db-1") for number in range(30)])
    server.ask(app("db-1"))
    server.ask(app("real", machine_alias="db-1"))
    machines.approve_machines(server.context, ["real"])
    with server.store.read() as db:
        assert context.find_machine(db, "db-1").machine_id == "real"
    rollouts.start_rollout(server.context, "alpha", "1.1.0", Rules(canaries=("db-1",)))
    assert server.ask(app("real", machine_alias="db-1")).update_check.version == "1.1.0"
    with pytest.raises(UserError, match="machines have the name db-1"):
        machines.remove_machines(server.context, ["db-1"])


@pytest.mark.parametrize(("version", "approved"), [("0.9.0", True), ("1.1.0", False)])
def test_invented_versions_do_not_hide_a_real_one(server, version, approved):
    server.ask(app("real", version))
    if approved:
        machines.approve_all(server.context)
    invent(server, [app(f"m{number}", f"9.{number // 2}.0") for number in range(50)])
    with server.store.read() as db:
        assert history.versions(db)[version] == 1


def test_invented_machines_do_not_keep_old_releases_on_the_disk(server):
    server.ask(app("pending", "1.2.0"))
    assert "1.2.0" in maintenance.versions_in_use(server.context), "nobody is approved yet"
    server.ask(app("real"))
    machines.approve_machines(server.context, ["real"])
    assert maintenance.versions_in_use(server.context).keys() == {"1.0.0", "1.1.0"}
