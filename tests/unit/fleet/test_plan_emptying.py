"""Emptying a machine never makes a second writer, and never restores over present data."""

import random
from dataclasses import replace

import pytest

from proa.fleet import plan_emptying
from proa.fleet.plan_emptying import Situation, Treatment
from proa.machine.apps.move import protocol
from proa.wire import fleet_map
from proa.wire.app_backups import Reason, Snapshot
from proa.wire.fleet_map import Copy, FleetMap, Peer, Share

PEERS = {name: Peer(address="198.19.0.1", public_key="") for name in "abc"}
DATA = Copy(has_data=True)


def situation(copies, running, *, destination="b", deployable=("app",), listed=("a",)):
    return Situation(
        source="a",
        destination=destination,
        known=FleetMap(machines=PEERS, apps={"app": copies}),
        running={name: {"app"} if runs else set() for name, runs in running.items()},
        listed={"app": listed},
        deployable=deployable,
    )


@pytest.mark.parametrize(
    ("copy", "running", "expected"),
    [
        (DATA, {"a": 1, "b": 0}, ("move", "b")),
        (Copy(), {"a": 1, "b": 0, "c": 1}, ("move", "b")),
        (Copy(), {"a": 1, "b": 1}, ("drop", "b")),
        (DATA, {"a": 1, "b": 1}, ("stay", "")),
        (DATA, {"a": 0, "b": 0}, ("stay", "")),
        (replace(DATA, moved_to="b"), {"a": 1, "b": 1}, ("drop", "b")),
        (DATA, {"b": 0}, ("restore", "b")),
        (DATA, {"b": 1}, ("drop", "b")),
        (DATA, {"b": 0, "c": 1}, ("drop", "c")),
        (replace(DATA, moved_to="c"), {"b": 0}, ("stay", "")),
        (Copy(), {"b": 0, "c": 1}, ("deploy", "b")),
        (Copy(), {"b": 1}, ("drop", "b")),
        (None, {"b": 0}, ("restore", "b")),
    ],
)
def test_each_application_gets_the_treatment_that_keeps_its_data(copy, running, expected):
    (step,) = plan_emptying.make(situation({"a": copy} if copy else {}, running))
    assert (step.treatment, step.to) == expected


def test_a_computer_without_the_secrets_deploys_nothing():
    (step,) = plan_emptying.make(situation({"a": Copy()}, {"b": 0}, deployable=()))
    assert step.treatment is Treatment.STAY


def test_a_database_comes_before_its_clients():
    apps = {
        "api": Copy(),
        "db": replace(DATA, shares=(Share(service="db", port=1, apps=("api",)),)),
    }
    known = FleetMap(apps={name: {"a": copy} for name, copy in apps.items()})
    dead = Situation(source="a", destination="b", known=known, running={"b": ()})
    assert [step.app for step in plan_emptying.make(dead)] == ["db", "api"]


@pytest.mark.parametrize(
    ("backups", "chosen"),
    [
        ([("a", 1, Reason.NIGHTLY), ("a", 2, Reason.MANUAL)], 2),
        ([("a", 1, Reason.NIGHTLY), ("a", 2, Reason.RESTORE), ("a", 3, Reason.INCONSISTENT)], 1),
        ([("a", 1, Reason.NIGHTLY), ("staging", 2, Reason.NIGHTLY)], 1),
        ([("a", 1, Reason.NIGHTLY), ("c", 4, Reason.NIGHTLY)], 4),  # it was on c in between
        ([("a", 6, Reason.NIGHTLY), ("c", 7, Reason.NIGHTLY)], 6),  # c has run behind a partition
        ([("localhost", 1, Reason.NIGHTLY)], 1),
        ([("a", 1, Reason.RESTORE)], None),
    ],
)
def test_the_backup_with_the_newest_data_of_the_machine_is_chosen(backups, chosen):
    dead = situation({"a": DATA, "c": replace(DATA, moved_to="a", moved_at=5)}, {"b": 0})
    listed = [Snapshot(id="", machine=m, time=t, revision=1, reason=r) for m, t, r in backups]
    backup = plan_emptying.choose_backup(dead, "app", listed)
    assert (backup and backup.time) == chosen


def test_a_move_that_the_dead_machine_has_committed_unseen_does_not_open_later():
    dead = situation({"a": DATA}, {"b": 0, "c": 0})
    move = protocol.propose(dead.known, "app", "a", "c")
    known = fleet_map.merge(dead.known, protocol.reserve(dead.known, move))
    dead = replace(dead, known=known)
    handed_over = fleet_map.merge(known, plan_emptying.handover(dead, plan_emptying.make(dead), 1))
    returned = fleet_map.merge(handed_over, protocol.commit(known, move))
    assert protocol.decision(returned, move, is_source=False) is protocol.Decision.ABORTED
    assert returned.apps["app"]["a"].moved_to == "b"


@pytest.mark.parametrize("seed", range(40))
def test_interrupted_attempts_with_any_destinations_end_with_one_writer(seed):
    """A machine finishes an interrupted restore at any later time, unless the map forbids it."""
    rng = random.Random(seed)
    known = FleetMap(machines=PEERS, apps={"app": {"a": DATA}})
    running, restoring, listed = set(), set(), ("a",) * rng.randrange(2)

    def write(name, **values):
        nonlocal known
        old = known.apps["app"].get(name, DATA)
        new = replace(old, serial=old.serial + 1, **values)
        known = fleet_map.merge(known, FleetMap(apps={"app": {name: new}}))

    def finish(name):
        restoring.discard(name)
        if not known.apps["app"].get(name, DATA).moved_to:
            running.add(name)
            write(name, is_removed=False)

    for attempt in range(6):
        steps_done = rng.randrange(4) if attempt < 5 else 4
        states = {name: name in running for name in "bc"}
        now = situation({}, states, destination=rng.choice("bc"), listed=listed)
        now = replace(now, known=known)
        for step in plan_emptying.make(now):
            if steps_done > 0:
                known = fleet_map.merge(known, plan_emptying.handover(now, [step], 100))
            if steps_done > 1 and step.treatment is Treatment.RESTORE:
                restoring.add(step.to)
                epoch = known.apps["app"].get(step.to, DATA).epoch + 1
                write(step.to, epoch=epoch, moved_to="", is_removed=True)
            if steps_done > 2:
                finish(step.to)
            if steps_done > 3:
                listed = (step.to,)
        for name in sorted(restoring):
            if rng.random() < 0.3:
                finish(name)
        assert len(running | known.copies("app").keys()) <= 1
    assert len(running) == 1
    assert known.apps["app"]["a"].moved_to in running


def test_nothing_is_restored_while_a_later_machine_may_still_run_it():
    copies = {"a": replace(DATA, moved_to="b"), "b": replace(DATA, moved_to="c"), "c": DATA}
    (step,) = plan_emptying.make(situation(copies, {"b": 0}))
    assert step.reason == "it has moved to c, which does not answer"


def test_the_backups_of_a_lost_successor_count():
    dead = situation({"a": replace(DATA, moved_to="c"), "c": DATA}, {"b": 0})
    listed = [Snapshot(id=m, machine=m, time=t, revision=1, reason="") for t, m in enumerate("ac")]
    assert plan_emptying.choose_backup(dead, "app", listed).id == "c"
