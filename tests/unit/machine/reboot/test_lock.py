"""However requests are delayed, lost or repeated, too many machines never reboot at once.

The machines run the real code with a small model of etcd. After each step, hypothesis chooses what
happens next: which machine continues, which request or answer is lost or late, which machine dies.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Coroutine, Generator, Iterable, Sequence
from dataclasses import dataclass, field
from types import coroutine
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cluster import services
from proa.machine.cluster.access import Access
from proa.machine.cluster.etcd import Etcd, KeyValue, Range, Unavailable
from proa.machine.reboot import turns
from proa.machine.reboot.gates import Reboot, Wait
from proa.machine.reboot.lock import EtcdLock

UPDATE = Reboot("1.0.0", "1.1.0", 0)


@coroutine
def pause() -> Generator[None, str, str]:
    """Let the test continue with another machine. It returns what happens to the request."""
    fate = yield
    return fate


@dataclass
class Model:
    """A model of etcd. ``late`` has the requests that are carried out later."""

    keys: dict[str, tuple[KeyValue, int]] = field(default_factory=dict)
    revision: int = 1
    leases: set[int] = field(default_factory=set)
    late: list[Callable[[], object]] = field(default_factory=list)
    compares: bool = True

    async def _call(self, work: Callable[[], Any]) -> Any:
        fate = await pause()
        if fate == "lost":
            raise Unavailable("no answer")
        if fate == "late":
            self.late.append(work)
            raise Unavailable("no answer")
        result = work()
        if await pause() == "lost":
            raise Unavailable("no answer")
        return result

    async def read(self, *ranges: Range) -> tuple[list[dict[str, KeyValue]], int]:
        def work() -> tuple[list[dict[str, KeyValue]], int]:
            return [self._found(one) for one in ranges], self.revision

        return cast(tuple[list[dict[str, KeyValue]], int], await self._call(work))

    def _found(self, wanted: Range) -> dict[str, KeyValue]:
        matching = {
            key: entry
            for key, (entry, _) in sorted(self.keys.items(), key=lambda item: item[1][0].created)
            if (key == wanted.prefix if wanted.single else key.startswith(wanted.prefix))
        }
        return dict(list(matching.items())[: wanted.first or None])

    async def replace(self, key: str, value: str, changed: int, lease: int = 0) -> bool:
        return await self.move(key, changed, key, value, lease)

    async def move(self, old: str, changed: int, new: str, value: str, lease: int = 0) -> bool:
        def work() -> bool:
            before = self.keys[old][0] if old in self.keys else None
            if (before.changed if before else 0) != changed or (lease and lease not in self.leases):
                return False
            self.revision += 1
            if old != new:
                del self.keys[old]
            created = self.keys[new][0].created if new in self.keys else self.revision
            self.keys[new] = KeyValue(value, created, self.revision), lease
            return True

        return cast(bool, await self._call(work))

    async def delete(self, key: str, changed: int) -> bool:
        def work() -> bool:
            matches = key in self.keys
            if matches and self.compares:
                matches = self.keys[key][0].changed == changed
            if matches:
                del self.keys[key]
            return matches

        return cast(bool, await self._call(work))

    async def lease(self, seconds: int) -> int:
        def work() -> int:
            self.revision += 1
            self.leases.add(self.revision)
            return self.revision

        return cast(int, await self._call(work))

    async def renew(self, lease: int) -> bool:
        return cast(bool, await self._call(lambda: lease in self.leases))

    def toggle(self, key: str) -> None:
        self.revision += 1
        if self.keys.pop(key, None) is None:
            self.keys[key] = KeyValue("", self.revision, self.revision), 0

    def expire(self) -> None:
        """End all leases, as if no machine had renewed them."""
        self.leases.clear()
        self.keys = {key: value for key, value in self.keys.items() if not value[1]}


class Machine:
    """A machine that reboots again and again. ``ticket`` is on its disk."""

    def __init__(self, model: Model, name: str, group: str = "web") -> None:
        self.model, self.name, self.group = model, name, group
        self.ticket, self.reboots = "", 0
        self.boot()

    def boot(self) -> None:
        """Boot, and return the permission for the reboot."""
        self.down = False
        self.start(self.release())

    def start(self, work: Coroutine[None, str | None, None]) -> None:
        """Start a program. It is at its first step only after the first ``send``."""
        self.lock = EtcdLock(cast(Etcd, self.model), Access(self.name, []), self.group)
        self.work, self.has_begun = work, False

    async def release(self) -> None:
        if self.ticket:
            await self.repeat(lambda: self.lock.release(self.ticket))
        self.ticket = ""
        await self.reboot()

    async def reboot(self) -> None:
        self.ticket = self.ticket or f"{self.name} {self.reboots}"
        while await self.repeat(lambda: self.lock.take(UPDATE, self.ticket)) is not None:
            await pause()
        self.down = True
        self.reboots += 1

    async def repeat(self, call: Callable[[], Coroutine[Any, Any, Wait | None]]) -> Wait | None:
        while True:
            try:
                return await call()
            except Unavailable:
                await pause()

    def step(self, event: str) -> None:
        if self.down or event == "power cut":
            self.work.close()
            self.boot()
        elif event == "crash":
            self.work.close()
            self.start(self.reboot() if self.ticket else self.release())
        else:
            with contextlib.suppress(StopIteration):
                self.work.send(event if self.has_begun else None)
            self.has_begun = True


def run(model: Model, machines: Sequence[Machine], steps: Iterable[tuple[int, str]]) -> int:
    """Take the steps, and return how many machines were down at the same time."""
    most = 0
    for number, event in steps:
        if event == "expire":
            model.expire()
        elif event == "late request":
            if model.late:
                model.late.pop(number % len(model.late))()
        elif event == "stop or resume":
            model.toggle(f"{turns.REBOOTS}stopped")
        else:
            machines[number % len(machines)].step(event)
        most = max(most, sum(one.down for one in machines))
    for machine in machines:
        machine.work.close()
    return most


FAULTS = ("lost", "late", "late request", "crash", "power cut", "expire", "stop or resume")
EVENTS = ("go",) * 12 + FAULTS


def cluster(limit: int, size: int) -> tuple[Model, list[Machine]]:
    model = Model({f"{turns.REBOOTS}groups/web/max": (KeyValue(str(limit), 1, 1), 0)})
    return model, [Machine(model, f"web-{number}") for number in range(size)]


@given(
    st.integers(1, 2),
    st.lists(st.tuples(st.integers(0, 3), st.sampled_from(EVENTS)), min_size=50, max_size=400),
)
def test_never_more_machines_are_down_than_allowed(
    limit: int, steps: list[tuple[int, str]]
) -> None:
    assert run(*cluster(limit, 4), steps) <= limit


@pytest.mark.parametrize(("compares", "most"), [(True, 1), (False, 2)])
def test_a_late_release_does_not_end_the_next_permission(compares: bool, most: int) -> None:
    """Without the comparison, two machines would reboot at once."""
    model, (web, other) = cluster(1, 2)
    model.compares = compares

    def until(machine: Machine, condition: Callable[[], bool]) -> None:
        while not condition():
            machine.step("go")

    until(web, lambda: web.down)
    web.boot()
    web.step("go")
    web.step("go")
    web.step("go")  # it has read its place, and the next request deletes that
    web.step("late")
    assert len(model.late) == 1
    until(web, lambda: web.down)
    model.late.pop()()
    steps = ((1, "go") for _ in range(100))
    assert run(model, [web, other], steps) == most


def test_a_clone_does_not_take_the_place_of_a_machine_for_its_own() -> None:
    model, (web, other) = cluster(1, 2)
    clone = Machine(model, web.name)
    clone.ticket, clone.reboots = "from an old disk", 100
    while not web.down:
        web.step("go")
    assert run(model, [web, clone, other], ((1 + n % 2, "go") for n in range(200))) == 1


def test_machines_that_start_at_the_same_moment_see_each_other() -> None:
    """They are in different groups, and run a service that cannot spare both."""
    model = Model()
    for name in ("a", "b"):
        instance = KeyValue('{"keep": 1}', 1, 1)
        model.keys[f"{services.SERVICES}shop/{name}:80"] = instance, 0
    machines = [Machine(model, "a", "web"), Machine(model, "b", "db")]
    together = [(number, "go") for number in (0, 1) * 50]
    one_is_faster = [(number, "go") for number in (0, 0, 0, 1) * 50]
    assert run(model, machines, together + one_is_faster) == 1


@pytest.mark.parametrize("limit", [1, 2])
def test_all_machines_reboot_in_turn(limit: int) -> None:
    model, machines = cluster(limit, 4)
    assert run(model, machines, ((step, "go") for step in range(2000))) == limit
    counts = [machine.reboots for machine in machines]
    assert min(counts) >= 5
    assert max(counts) - min(counts) <= 1


def test_a_service_counts_before_it_is_announced_again_after_an_outage() -> None:
    lock = EtcdLock(cast(Etcd, Model()), Access("web-1", []), "web")
    lock.protect({f"{services.SERVICES}shop/web-1:80": '{"keep": 2}'}, {})
    work = lock.take(UPDATE, "ticket")
    with pytest.raises(StopIteration) as ended:
        while True:
            work.send(None)
    assert "shop needs 2 machines" in ended.value.value.reason
