"""The server keeps what a machine has compared for its last verdict."""

from __future__ import annotations

import sqlalchemy as sa

from proa.lab.services import simulated_machine
from proa.server.monitoring.workload import Part, workload
from proa.server.store import events, tables
from proa.wire import comparison
from proa.wire.event import Event
from proa.wire.findings import Finding, Role, State
from support.fleet import app

UP = Finding(State.HEALTHY, role=Role.PERMANENT)
BEFORE = {"container a": UP, "container shop": UP}
BROKEN = comparison.dump(BEFORE, {"container a": UP})


def rolled_back(compared: str | None, result: int = 0, code: int = 44) -> Event:
    return Event(3, result, code, "1.0.0", "the shop is down", "1.1.0", compared=compared)


def test_each_kind_of_verdict_replaces_the_workload_of_the_one_before(update_server):
    update_server.ask(app())
    assert workload(update_server.context, "m1") is None
    good = Event(3, 2, previous_version="1.0.0", compared=comparison.dump(BEFORE, BEFORE))
    gone = Part("container shop", "healthy", None, "container shop does not run", True)
    for verdict, version, event, first in (
        ("inconclusive", "1.0.0", rolled_back(BROKEN, 9, 40), gone),
        ("bad", "1.0.0", rolled_back(BROKEN), gone),
        ("good", "1.1.0", good, Part("container a", "healthy", "healthy", "", False)),
    ):
        update_server.ask(app(version=version, events=(event, event, Event(13, 1))))
        result = workload(update_server.context, "m1")
        assert (result.verdict, result.version, result.omitted) == (verdict, "1.1.0", 0)
        assert (result.parts[0], len(result.parts)) == (first, 2)
    with update_server.store.read() as db:
        assert sum(map(bool, db.execute(sa.select(tables.event.c.compared)).scalars())) == 1


def test_a_verdict_without_a_valid_workload_counts_and_hides_the_older_workload(update_server):
    oversized = BROKEN + " " * comparison.MAX_LENGTH
    for text in (None, "{", "[" * 5000, '{"parts":[[1]],"omitted":0}', oversized):
        update_server.ask(app(events=(rolled_back(BROKEN, 9, 40),)))
        update_server.ask(app(events=(rolled_back(text),)))
        assert workload(update_server.context, "m1") is None
        with update_server.store.read() as db:
            assert events.last_outcomes(db, ["m1"])["m1"].verdict == "bad"


def test_a_large_workload_is_cut_after_its_most_important_parts():
    before = {f"container {n:03}": UP for n in range(500)}
    after = {**before, "container 499": Finding(State.BROKEN, "it fails", Role.PERMANENT)}
    after["container 498"] = Finding(State.RUNNING, role=Role.PERMANENT)
    parts, omitted = comparison.load(comparison.dump(before, after))
    assert [part.name[-3:] for part in parts[:3]] == ["499", "498", "000"]
    assert (len(parts), omitted) == (40, 460)
    text = comparison.dump(before, dict.fromkeys(before, Finding(State.BROKEN, "é\n" * 900)))
    parts, omitted = comparison.load(text)
    assert len(text) <= comparison.MAX_LENGTH
    assert (len(parts) + omitted, parts[0].problem.isprintable()) == (500, True)


def test_a_simulated_machine_sends_its_workload(update_server):
    machine = simulated_machine.Machine(
        simulated_machine.Behaviour(group="alpha", failure_rate=1), 1
    )
    update_server.simulated.append(machine)
    update_server.point("alpha", "1.1.0")
    update_server.run(3600, lambda: machine.failed, step=300)
    first, *others = workload(update_server.context, machine.name).parts
    assert first == Part("container shop", "healthy", "broken", simulated_machine.WORSE, True)
    assert not any(part.worse for part in others)
