"""Figures on their way from a machine's files to the server's operations."""

from __future__ import annotations

import json
import random
from datetime import timedelta

import pytest

from proa.machine.system import figure_log
from proa.machine.system.machine import System
from proa.machine.update import figure_upload
from proa.server.backup import database as backup
from proa.server.monitoring import figures as operations
from proa.server.store import figures as stored
from proa.server.store import tables
from proa.server.updates import figure_intake, machines
from proa.wire import figures, omaha
from proa.wire.figures import HOUR, WEEK, Period, Usage
from proa.wire.report import Signed
from support import effort, fleet


@pytest.fixture
def server(database, small_repository):
    with fleet.opened(database, small_repository) as server:
        for name in ("a", "b"):
            server.ask(fleet.app(name), server.signature(name))
        machines.approve_all(server.context)
        yield server


def now(server):
    return int(server.context.now.timestamp() // 60)


def period(minute, disk=500, requests=10, app="shop"):
    usage = Usage(1, requests, 1, 0, requests * 20_000, 64)
    return Period(minute, 1, disk, 9000, 250, 30, {app: usage})


def send(server, name, after, *periods):
    request = fleet.app(name, figures=figures.dump(after, periods))
    return server.ask(request, server.signature(name))


def requests(server):
    return sum(hour.requests for hour in operations.app_figures(server.context, "shop"))


def rows(server):
    with server.store.read() as db:
        found = (db.execute(t.select()).all() for t in (tables.machine_figures, tables.app_figures))
        return tuple(map(len, found))


def test_each_minute_counts_once_despite_outages_lost_answers_and_reboots(server, in_memory):
    chance = random.Random(effort.SEED)
    system = System(root=in_memory / "machine", now=lambda: server.context.now.timestamp())
    system.run_dir.mkdir(parents=True)
    sent = 0

    def check():
        request = fleet.app("a", figures=figure_upload.pending(system))
        return server.ask(request, server.signature("a"))

    for _ in range(effort.cases(40)):
        for _ in range(chance.randrange(8)):
            server.seconds += 60 * chance.choice((1, 1, 7))
            figure_log.append(
                system, period(now(server), requests=(number := chance.randrange(99)))
            )
            sent += number
        match chance.choice(("works", "works", "lost", "reboot")):
            case "works":
                figure_upload.acknowledge(system, check())
            case "lost":
                check()
            case "reboot":
                system.path("/run/proa/figures-sent").unlink(missing_ok=True)
    for _ in range(2):
        figure_upload.acknowledge(system, check())
    assert requests(server) == sent
    assert operations.busiest_apps(server.context, 9)["shop"][0].requests == sent

    # The answer of a server that knows no figures.
    figure_upload.acknowledge(system, omaha.AppResponse("app"))
    assert figure_upload.pending(system) == "[0,[]]"


def test_applications_add_up_over_machines_and_a_gap_stays_one(server):
    start = now(server) // HOUR * HOUR - 3 * HOUR
    send(server, "a", 0, period(start + 5, disk=900), period(start + 9), period(now(server), 400))
    send(server, "b", 0, period(start + 7, requests=30), period(now(server), 700, app="wiki"))
    first, last = operations.app_figures(server.context, "shop")
    assert first == operations.AppHour("2026-01-02T00:00:00Z", 50, 3, 0, 20, 64_000_000)
    assert (last.at, last.requests) == ("2026-01-02T03:00:00Z", 10)
    own = operations.machine_figures(server.context, "a")
    assert [(hour.at[11:13], hour.disk_percent) for hour in own.hours] == [("00", 90), ("03", 40)]
    assert own.latest == operations.MachineLoad("2026-01-02T03:04:00Z", 40, 25, 3)
    assert [entry.machine for entry in operations.fullest_machines(server.context)] == ["b", "a"]
    machines.revoke_machines(server.context, ["b"])
    assert [entry.machine for entry in operations.fullest_machines(server.context)] == ["a"]
    server.seconds += 3 * 3600
    assert operations.machine_figures(server.context, "a").latest is None
    assert operations.fullest_machines(server.context) == []


def test_only_signed_checks_of_approved_machines_store_figures(server):
    text = figures.dump(0, [period(now(server))])
    answers = (
        send(server, "pending", 0, period(now(server))),
        server.ask(fleet.app("unsigned", figures=text)),
        server.ask(fleet.app("a", figures=text)),
        server.ask(fleet.app("a", figures=text), Signed("another key", 9)),
        server.ask(fleet.app("a"), server.signature("a")),
    )
    assert ([answer.figures_after for answer in answers], rows(server)) == ([None] * 5, (0, 0))


def test_a_machine_has_a_week_at_most_and_old_figures_are_deleted(server):
    after = 0
    for _ in range(3):
        server.seconds += 60 * WEEK
        minutes = range(now(server) - WEEK - 9 * HOUR, now(server) + 9 * HOUR, HOUR)
        after = send(server, "a", after, *map(period, minutes)).figures_after
        assert after == now(server)
    with server.store.write() as db:
        stored.prune(db, now(server))
        assert len(stored.of_machines(db, ["a"])["a"].hours) < 1200
    assert len(operations.machine_figures(server.context, "a").hours) == 168
    assert (requests(server), rows(server)) == (1680, (1, 171))
    with server.store.write() as db:
        stored.prune(db, now(server) + WEEK + 2 * HOUR)
    assert rows(server) == (0, 0)


def test_figures_continue_after_the_clock_was_a_year_ahead(server):
    server.skew = timedelta(days=365)
    after = send(server, "a", 0, period(now(server))).figures_after
    server.skew = timedelta()
    after = send(server, "a", after).figures_after
    server.seconds += 60
    send(server, "a", after, period(now(server)))
    assert requests(server) == 10


def test_the_machines_of_a_large_fleet_send_once_an_hour(server, in_memory, monkeypatch):
    assert send(server, "b", 0).figures_pause == 0
    monkeypatch.setattr(figure_intake, "LARGE_FLEET", 1)
    system = System(root=in_memory / "machine", now=lambda: server.context.now.timestamp())
    system.run_dir.mkdir(parents=True)
    figure_upload.acknowledge(system, send(server, "a", 0, period(now(server))))
    server.seconds += 59 * 60
    assert figure_upload.pending(system) == ""
    server.seconds += 60
    assert figure_upload.pending(system)


def test_a_restored_server_gets_the_missing_figures_again(
    server, database, small_repository, in_memory
):
    first = period(now(server) - 1)
    send(server, "a", 0, first)
    backup.dump(server.store, in_memory / "backup.db")
    send(server, "a", first.minute, second := period(now(server)))
    server.store.close()
    backup.replace(database, in_memory / "backup.db", None)
    with fleet.opened(database, small_repository) as restored:
        server.store = restored.store
        assert (requests(server), send(server, "a", second.minute).figures_after) == (
            10,
            first.minute,
        )
        send(server, "a", first.minute, second)
        assert requests(server) == 20
        assert len(operations.machine_figures(server.context, "a").hours) == 1


def test_a_long_outage_is_sent_in_parts():
    usages = {f"application-{number}": Usage(1, number) for number in range(30)}
    week = [period(hour * HOUR)._replace(apps=usages) for hour in range(168)]
    _, first = figures.load(figures.dump(0, week))
    assert 50 < len(first) < 168
    assert min(usage.requests for usage in first[0].apps.values()) == 10


def test_damaged_figures_never_fail_a_check(server):
    chance = random.Random(effort.SEED)
    odd = (None, True, -1, 0, 1.5, 10**30, "", "<b>", [], {}, {"A\0": [1] * 6}, {"a": [10**30] * 6})
    after = 0
    for _ in range(effort.cases(60)):
        server.seconds += 60
        row = json.loads(figures.as_text(period(now(server))))
        part = chance.choice((row, row[6]["shop"]))
        part[chance.randrange(len(part))] = chance.choice(odd)
        text = chance.choice((*[json.dumps([after, [row]])] * 8, "[" * 9999, "[0,"))
        answer = server.ask(fleet.app("a", figures=text), server.signature("a"))
        assert answer.update_check.status == "noupdate"
        after = answer.figures_after
    assert all(h.disk_percent <= 100 for h in operations.machine_figures(server.context, "a").hours)


def test_no_machine_overflows_the_counters_within_ten_years():
    (loaded,) = figures.load(figures.dump(0, [period(1, requests=10**30)]))[1]
    assert loaded.apps["shop"].requests * 520 * WEEK < 1 << 63


@pytest.mark.parametrize("at_once", [1, HOUR])
def test_invented_names_add_few_rows_and_displace_no_application(server, at_once):
    def invented(minute):
        apps = {f"app-{minute}-{number}": Usage(1, 1) for number in range(figures.MAX_APPS)}
        return period(minute)._replace(apps=apps)

    start, after = now(server) // HOUR * HOUR - HOUR, 0
    for first in range(start, start + HOUR, at_once):
        after = send(
            server, "a", after, *map(invented, range(first, first + at_once))
        ).figures_after
    assert rows(server)[1] <= 2 * (figure_intake.CROWDED + figures.MAX_APPS)
    after = send(server, "b", 0, period(start + 1)).figures_after
    send(server, "b", after, period(start + 2))
    assert requests(server) == 20


def test_a_new_application_has_figures_at_once(server):
    after = send(server, "a", 0, period(now(server) - 1, app="wiki")).figures_after
    send(server, "a", after, period(now(server)))
    assert requests(server) == 10
