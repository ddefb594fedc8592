"""Whatever fails during moves, one copy accepts writes: never two, and not zero for long.

Three simulated machines follow the real protocol with real maps. Any step can fail or lose its
power, before or after its effect, and any connection can break.
"""

from __future__ import annotations

import functools
import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest

from proa.machine.apps.move import protocol
from proa.machine.apps.move.protocol import Decision, Facts, Move, Step
from proa.wire import app_moves, fleet_map
from proa.wire.fleet_map import Copy, FleetMap, Peer, Share

APP = "db"
NAMES = ("a", "b", "c")
FAULTS = ("error before", "error after", "power cut before", "power cut after", "partition")


class Waits(Exception):
    """The step needs a message that has not arrived."""


class Fails(Exception):
    """The step ends with an error."""


@dataclass
class Connection:
    source: str
    destination: str
    messages: dict[str, object] = field(default_factory=dict)
    is_broken: bool = False

    def send(self, kind: str, content: object = None) -> None:
        if not self.is_broken:
            self.messages[kind] = content

    def expect(self, kind: str) -> object:
        if kind not in self.messages:
            raise Fails if self.is_broken else Waits
        return self.messages[kind]


@dataclass
class Machine:
    name: str
    known: FleetMap
    # On the disk
    is_current: bool = False
    data: tuple[int, ...] = ()
    move: Move | None = None
    record: Facts | None = None
    # In memory
    is_up: bool = True
    accepts_writes: bool = False
    step: Step | None = None
    connection: Connection = field(default_factory=lambda: Connection("", "", is_broken=True))

    def facts(self) -> Facts | None:
        if self.record is None or self.move is None:
            return None
        decision = protocol.decision(self.known, self.move, is_source=self.record.is_source)
        return replace(self.record, decision=decision)

    def merge(self, other: object) -> None:
        assert isinstance(other, FleetMap)
        if other != self.known:
            self.known = fleet_map.merge(self.known, other)

    def start(self) -> None:
        """Do what a boot and any recovery do, without looking at the record of a move."""
        if protocol.entry(self.known, APP, self.name).moved_to:
            self.is_current = False
        self.accepts_writes = self.is_current

    def end_task(self) -> None:
        self.step = None
        self.connection.is_broken = True

    def perform(self, step: Step) -> None:
        (self._as_source if step.value <= Step.RESUME.value else self._as_destination)(step)

    def _as_source(self, step: Step) -> None:
        link = self.connection
        if step is Step.OFFER:
            link.send("offer", self.known)
            self.move, known = link.expect("accepted")
            self.merge(known)
            self.record = Facts(is_source=True, decision=Decision.OPEN)
        elif step is Step.COPY:
            link.send("some", self.data)
        elif step is Step.STOP:
            self.accepts_writes = False
        elif step is Step.COPY_REST:
            link.send("all", self.data)
        elif step is Step.AWAIT_PROMISE:
            link.expect("promise")
        elif step is Step.COMMIT:
            self.merge(protocol.commit(self.known, self.move))
        elif step in (Step.ABORT, Step.RETIRE):
            self.merge(protocol.abort(self.known, self.move))
            link.send("decision", self.known)
        if step in (Step.RESUME, Step.RETIRE):
            self.start()

    def _as_destination(self, step: Step) -> None:
        link = self.connection
        if step is Step.ACCEPT:
            self.merge(link.expect("offer"))
            if self.record or self.is_current:
                raise Fails
            self.move = protocol.propose(self.known, APP, link.source, self.name)
            self.merge(protocol.reserve(self.known, self.move))
            self.record = Facts(is_source=False, decision=Decision.OPEN)
            link.send("accepted", (self.move, self.known))
        elif step is Step.RECEIVE:
            self.data = link.messages.get("some", ())
            self.data = link.expect("all")
        elif step is Step.PROMISE:
            self.record = replace(self.record, has_promised=True)
        elif step is Step.AWAIT_DECISION:
            link.send("promise")
            self.merge(link.expect("decision"))
        elif step is Step.OPEN:
            self.is_current |= not self.record.has_opened
            self.record = replace(self.record, has_opened=True)
            self.start()
        elif step is Step.DISCARD:
            self.data = ()
        elif step is Step.FORGET:
            self.record = None


class World:
    def __init__(self, seed: int, seen: Counter[tuple[Step, str]]) -> None:
        self.dice = random.Random(seed)
        self.seen = seen
        known = FleetMap(apps={APP: {"a": Copy(has_data=True)}})
        self.machines = {name: Machine(name, known) for name in NAMES}
        self.machines["a"].is_current = self.machines["a"].accepts_writes = True
        self.acknowledged: tuple[int, ...] = ()
        self.fault_rate = self.dice.choice((0.02, 0.1, 0.3))

    def writers(self) -> list[Machine]:
        return [machine for machine in self.machines.values() if machine.accepts_writes]

    def write(self) -> None:
        assert len(self.writers()) <= 1, "two copies accept writes"
        for writer in self.writers():
            assert writer.data == self.acknowledged, "an acknowledged write is lost"
            writer.data = self.acknowledged = (*writer.data, len(writer.data))

    def advance(self) -> None:
        one, other = self.dice.sample(list(self.machines.values()), 2)
        chance = self.dice.random()
        if not one.is_up:
            if chance < 0.3:
                one.is_up = True
                one.start()
        elif one.step is not None:
            is_faulty = self.dice.random() < self.fault_rate
            self.take_step(one, self.dice.choice(FAULTS) if is_faulty else "")
        elif chance < 0.2:
            one.step = protocol.recovery(one.facts())
        elif chance < 0.3 and other.is_up:
            one.merge(other.known)
        elif one.is_current and not one.record and other.is_up and other.step is None:
            one.connection = other.connection = Connection(one.name, other.name)
            one.step, other.step = Step.OFFER, Step.ACCEPT
        self.write()

    def take_step(self, machine: Machine, fault: str) -> None:
        step = machine.step
        machine.connection.is_broken |= fault == "partition"
        has_failed = fault.startswith("error")
        try:
            if not fault.endswith("before"):
                machine.perform(step)
        except Waits:
            if not fault:
                return
            has_failed = True
        except Fails:
            has_failed = True
        self.seen[step, fault] += 1
        machine.step = protocol.after(step, machine.facts(), has_failed=has_failed)
        if fault.startswith("power cut"):
            machine.is_up = machine.accepts_writes = False
        if machine.step is None or not machine.is_up:
            machine.end_task()

    def heal(self) -> None:
        """Let all machines be up and connected for a few minutes, without a person."""
        for machine in self.machines.values():
            if not machine.is_up:
                machine.is_up = True
                machine.start()
        for turn in range(30):
            if turn > 1 and not any(m.step or m.record for m in self.machines.values()):
                break
            for machine in self.machines.values():
                if machine.step is None:
                    for other in self.machines.values():
                        machine.merge(other.known)
                    machine.step = protocol.recovery(machine.facts())
                    if machine.step is None:
                        machine.start()
                else:
                    self.take_step(machine, "")
                self.write()


@pytest.fixture(autouse=True)
def _faster_merge(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet_map, "_rank", functools.cache(fleet_map._rank))


def simulate(seeds: range) -> Counter[tuple[Step, str]]:
    seen = Counter[tuple[Step, str]]()
    for seed in seeds:
        world = World(seed, seen)
        try:
            for _ in range(world.dice.randrange(10, 120)):
                world.advance()
            world.heal()
            (writer,) = world.writers()
            for machine in world.machines.values():
                machine.merge(writer.known)
                assert machine.record is None
                assert list(machine.known.copies(APP)) == [writer.name]
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return seen


def test_exactly_one_copy_accepts_writes_after_any_faults() -> None:
    seen = simulate(range(2000))
    assert not [(step, fault) for step in Step for fault in FAULTS if not seen[step, fault]]
    assert seen[Step.OPEN, ""] > 1000


@pytest.mark.parametrize("impatient", [Step.OPEN, Step.DISCARD])
def test_a_destination_must_not_decide_by_itself(
    impatient: Step, monkeypatch: pytest.MonkeyPatch
) -> None:
    recovery = protocol.recovery
    monkeypatch.setattr(
        protocol, "recovery", lambda f: impatient if recovery(f) is Step.SUSPEND else recovery(f)
    )
    with pytest.raises((AssertionError, ValueError)):
        simulate(range(2000))


def test_a_failed_return_keeps_the_old_machine_forwarding() -> None:
    known = FleetMap(apps={APP: {"a": Copy(epoch=1, moved_to="b"), "b": Copy(epoch=3)}})
    move = protocol.propose(known, APP, "b", "a")
    for change in (protocol.reserve, protocol.abort):
        known = fleet_map.merge(known, change(known, move))
        assert known.apps[APP]["a"].moved_to == "b"
        assert list(known.copies(APP)) == ["b"]


def test_requests_are_held_at_the_clients_and_at_former_machines() -> None:
    known = FleetMap(
        machines={name: Peer(address="", public_key="") for name in NAMES},
        apps={
            APP: {"a": Copy(shares=(Share(service="db", port=1, apps=("shop",)),))},
            "shop": {"a": Copy(), "b": Copy(), "c": Copy(moved_to="b")},
            "blog": {"c": Copy()},
        },
    )
    assert app_moves.holds(known, APP) == [("a", "shop"), ("b", "shop")]
    assert app_moves.holds(known, "shop") == [("c", "shop")]
