"""The server keeps the present health of each machine."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import sqlalchemy as sa

from proa.lab.services import simulated_machine
from proa.server.monitoring.workload import present_health
from proa.server.store import activity, tables
from proa.server.updates import machines
from proa.wire import health_report
from proa.wire.event import Event
from proa.wire.health_report import HealthReport, ReportedPart
from support.fleet import app

DOWN = "container shop keeps restarting"
REPORT = HealthReport(
    parts=(ReportedPart("container shop", "running"),),
    kernel="6.12.1-amd64",
    booted=1_767_225_600,
    addresses=("192.0.2.7", "2001:db8::7"),
)


def check(problem: str = "", *, full: bool = True, text: str = "", **changes):
    parts = (ReportedPart("container shop", "broken", problem),) if problem else REPORT.parts
    text = text or health_report.dump(replace(REPORT, parts=parts))
    reported = app(
        health="unhealthy" if problem else "healthy",
        health_problem=problem,
        health_digest=health_report.digest(text),
        health_report=text if full else "",
    )
    return replace(reported, **changes)


@pytest.fixture
def server(update_server):
    update_server.point("alpha", "1.0.0")
    update_server.ask(app())
    machines.approve_all(update_server.context)
    return update_server


def logged(server) -> list[str]:
    with server.store.read() as db:
        entries = activity.latest(db, 1000, None, reports=True)
    return [entry.text for entry in reversed(entries) if entry.kind == activity.REPORT]


def stored_reports(server) -> int:
    with server.store.read() as db:
        return len(db.execute(tables.health_report.select()).all())


def test_a_report_is_kept_until_the_next_one(server):
    assert not server.ask(check()).send_health
    assert not server.ask(check(full=False)).send_health
    present = present_health(server.context, "m1")
    assert (present.health, present.parts) == ("healthy", list(REPORT.parts))
    assert (present.kernel, present.booted_at) == ("6.12.1-amd64", "2026-01-01T00:00:00Z")
    assert server.stored("m1").address == "192.0.2.7"

    server.seconds += 60
    server.ask(check(DOWN))
    server.ask(app(update_check=False, events=(Event(13, 1),)))
    present = present_health(server.context, "m1")
    assert (present.health, present.problem, present.parts[0].state) == (
        "unhealthy",
        DOWN,
        "broken",
    )
    assert present.since == present.reported_at == "2026-01-02T03:05:05Z"

    machines.remove_machines(server.context, ["m1"])
    assert stored_reports(server) == 0


def test_a_check_with_a_known_digest_needs_no_more_statements_than_one_without_health(server):
    def statements(request) -> list[str]:
        server.ask(request)
        seen = []

        def record(_db, _cursor, statement, *_):
            seen.append(statement)

        sa.event.listen(sa.Engine, "before_cursor_execute", record)
        try:
            server.seconds += 7200
            server.ask(replace(request, health_report=""))
        finally:
            sa.event.remove(sa.Engine, "before_cursor_execute", record)
        return seen

    assert statements(app()) == statements(check()) == statements(check(DOWN)) != []


def test_the_server_asks_for_a_report_that_it_lacks_and_shows_no_outdated_one(server):
    server.ask(check())
    assert server.ask(check(DOWN, full=False)).send_health
    present = present_health(server.context, "m1")
    assert (present.health, present.problem, present.parts) == ("unhealthy", DOWN, [])
    assert not server.ask(check(DOWN)).send_health


def test_only_the_health_of_a_pending_machine_is_kept_until_it_is_approved(update_server):
    assert not update_server.ask(check(DOWN)).send_health
    assert not update_server.ask(check(DOWN, full=False)).send_health
    machine = update_server.stored("m1")
    assert (machine.health, machine.address) == ("unhealthy", "192.0.2.7")
    assert (stored_reports(update_server), logged(update_server)) == (0, [])
    machines.approve_all(update_server.context)
    assert update_server.ask(check(DOWN, full=False)).send_health


def test_nobody_else_can_report_the_health_of_an_enrolled_machine(server):
    server.ask(check(), server.signature("m1"))
    machines.approve_all(server.context)
    assert not server.ask(check(DOWN)).send_health
    present = present_health(server.context, "m1")
    assert (present.health, present.parts) == ("healthy", list(REPORT.parts))


def test_changes_are_logged_also_across_a_reboot(server):
    for request in (check(), check(DOWN), check(DOWN), check(health="unknown"), check()):
        server.ask(request)
    assert logged(server) == [f"unhealthy: {DOWN}", "healthy again"]


def test_a_flapping_workload_is_logged_again_when_it_is_steady(server):
    for problem in (DOWN, "") * 20:
        server.seconds += 300
        server.ask(check(problem))
    assert len(logged(server)) == 5
    assert "flapping" in logged(server)[-1]
    for _ in range(30):
        server.seconds += 300
        server.ask(check())
    server.ask(check(DOWN))
    assert logged(server)[5:] == ["healthy again", f"unhealthy: {DOWN}"]


def test_an_earlier_release_is_unhealthy_only_while_something_is_worse(server):
    server.ask(check())
    server.ask(app(worse=DOWN))
    present = present_health(server.context, "m1")
    assert (present.health, present.problem, present.parts) == ("unhealthy", DOWN, [])
    server.ask(app())
    assert (server.stored("m1").health, server.stored("m1").address) == ("", "")


def test_a_machine_that_shuts_down_keeps_its_report_but_is_not_unhealthy(server):
    server.ask(check(DOWN))
    server.ask(app(leaving=True, health="unknown", worse=DOWN))
    machine = server.stored("m1")
    assert (machine.off, machine.health, machine.address) == (1, "", "192.0.2.7")
    assert present_health(server.context, "m1").kernel == REPORT.kernel


def test_an_invalid_report_is_ignored_and_not_asked_for_again(server):
    valid = json.loads(health_report.dump(REPORT))
    changes = (
        {"addresses": ["<b>"]},
        {"addresses": ["::1%<b>"]},
        {"booted": 10**30},
        {"omitted": -1},
        {"parts": [[1]]},
    )
    texts = ["{", "[" * 4000, json.dumps(valid) + " " * health_report.MAX_LENGTH]
    for text in texts + [json.dumps(valid | change) for change in changes]:
        server.ask(check())
        assert not server.ask(check(text=text)).send_health
        present = present_health(server.context, "m1")
        assert (present.health, present.reported_at, present.addresses) == ("healthy", "", [])


def test_a_large_report_is_cut_after_its_first_parts():
    parts = tuple(ReportedPart(f"container {n}", "broken", "é\n" * 900) for n in range(500))
    report = health_report.load(health_report.dump(replace(REPORT, parts=parts)))
    assert len(report.parts) + report.omitted == 500
    assert (report.parts[0].name, report.parts[0].problem.isprintable()) == ("container 0", True)


def test_a_simulated_machine_reports_its_health(update_server, join):
    (machine,) = join(1, failing="1.0.0", late_failure_rate=1)
    update_server.run(900, step=300)
    present = present_health(update_server.context, machine.name)
    assert (present.health, present.parts[0].problem) == ("unhealthy", simulated_machine.WORSE)
    assert present.addresses == ["10.0.0.1"]
