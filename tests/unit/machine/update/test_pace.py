"""The server sets the pace of update checks, and frequent checks are cheap."""

from __future__ import annotations

import signal
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from proa.machine.reboot import manager
from proa.machine.system.errors import Code
from proa.machine.system.machine import Completed, System
from proa.machine.tasks import enrolment
from proa.machine.update import judging, pace, soon
from proa.machine.update.server import Server
from proa.machine.update.state import Store
from proa.wire import manifest, omaha
from support.machine import make_release
from support.updater import World, world_at


class Timers:
    """The timers of a systemd. ``seconds`` is what the active one waits for."""

    def __init__(self, system: System) -> None:
        self.main = "ActiveState=active\nFragmentPath=/usr/lib/systemd/system/proa-update.timer"
        self.active: list[str] = []
        self.starts = 0
        self.trigger = "proa-update-every@60.timer loaded active running Check for updates"
        self._others = system.run
        self.system = replace(system, run=self._run)

    def _run(self, command: Sequence[str], timeout: float) -> Completed:
        if "@" not in command[-1]:
            return self._others(command, timeout)
        if command[1] == "list-units":
            return Completed(0, self.trigger)
        if command[1] != "show":
            self.active = [command[-1]] if command[1] == "start" else []
            self.starts += len(self.active)
        others = (f"Id={name}\nActiveState=active" for name in self.active)
        return Completed(0, "\n\n".join((f"Id={pace.TIMER}\n{self.main}", *others)))

    @property
    def seconds(self) -> int | None:
        return int(self.active[0].partition("@")[2].partition(".")[0]) if self.active else None


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setenv("TRIGGER_UNIT", "proa-update-in@5.timer")  # from the first check of a boot
    with world_at(tmp_path) as world:
        yield world


@pytest.fixture(autouse=True)
def timers(world: World) -> Timers:
    timers = Timers(world.system)
    world.system = timers.system
    return timers


def check(world: World, interval: int | None = 60, version: str = "") -> int:
    answer = omaha.UpdateCheck("noupdate", poll_interval=interval)
    if version:
        base, package = f"{world.url}/repository/targets/{version}/", omaha.Package("x", 1)
        answer = omaha.UpdateCheck("ok", (base,), version, (package,), interval, "x")
    app = omaha.AppResponse(omaha.DEFAULT_APP_ID, update_check=answer)
    world.wire.instead["/v1/update/"] = omaha.dump_response(omaha.Response("any", (app,)))
    return world.proactl("update", "--scheduled")


@pytest.mark.parametrize(("asked", "first", "last"), [(0, 5, 5), (60, 60, 66), (9999, 2700, 2970)])
def test_the_interval_is_clamped_and_has_little_jitter(asked: int, first: int, last: int) -> None:
    assert pace.delays(asked) == range(first, last + 1)


def test_the_timer_follows_the_server(world: World, timers: Timers) -> None:
    for interval in (300, 300, 60):
        assert check(world, interval) == 0
        assert timers.seconds in pace.delays(interval)
    assert timers.starts == 2
    assert check(world, None) == 0
    assert not timers.active


@pytest.mark.parametrize(
    ("change", "is_paced"),
    [
        ("ActiveState=inactive", False),
        ("FragmentPath=/etc/systemd/system/proa-update.timer", False),
        ("DropInPaths=/etc/proxy.conf /etc/nightly.conf", False),
        ("DropInPaths=/etc/proxy.conf", True),
    ],
)
def test_the_owners_schedule_wins(
    world: World, timers: Timers, change: str, is_paced: bool
) -> None:
    world.system.path("/etc/nightly.conf").write_text("[Timer]\nOnCalendar=daily\n")
    world.system.path("/etc/proxy.conf").write_text("[Service]\nEnvironment=no_proxy=*\n")
    check(world)
    timers.main += f"\n{change}"
    check(world)
    assert bool(timers.active) == is_paced


def test_failed_checks_are_retried_soon(world: World, timers: Timers) -> None:
    check(world)
    world.wire.missing = "/v1/update/"
    assert check(world) == Code.BAD_ANSWER
    assert timers.seconds in pace.delays(pace.RETRY_SECONDS)
    assert check(world) == Code.BAD_ANSWER
    assert pace.RETRY_SECONDS <= timers.seconds < 1.25 * pace.RETRY_SECONDS


def test_the_first_check_after_enrolment_is_retried(
    world: World, timers: Timers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(command: Sequence[str], _: float) -> Completed:
        if command[-1] == "proa-update-soon.service":
            soon.main()
        return Completed(0, "")

    monkeypatch.setattr(soon, "system_from_environment", lambda: world.system)
    enrolment.finish(replace(world.system, run=start))
    timers.trigger = "".join(timers.active)
    world.wire.missing = "/v1/update/"
    assert check(world) == Code.BAD_ANSWER
    assert timers.seconds in pace.delays(pace.RETRY_SECONDS)


def test_a_stopped_check_does_not_wait_for_its_timers(
    world: World, timers: Timers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def terminate(*_: object) -> None:
        signal.raise_signal(signal.SIGTERM)

    check(world)
    before = (timers.active, timers.starts)
    monkeypatch.setattr(Server, "answer", terminate)
    assert check(world) == 130
    assert (timers.active, timers.starts) == before


@pytest.mark.parametrize("nature", ["good", "unhealthy", "dies"])
def test_a_check_follows_each_verdict(world: World, timers: Timers, nature) -> None:
    world.publish(make_release("1.1.0", nature))
    assert check(world, None, "1.1.0") == 0
    while world.machine.boot() and judging.at_boot(world.system, print).reboot:
        assert not timers.active
    assert timers.active == ["proa-update-in@5.timer"]


def test_the_same_result_is_neither_logged_nor_written_again(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    check(world)
    capsys.readouterr()
    steps = world.machine.files.steps
    world.machine.now += 60
    check(world)
    assert (capsys.readouterr(), world.machine.files.steps) == (("", ""), steps)
    assert Store(world.system).load().check.time == world.machine.now


def test_a_failed_download_backs_off(world: World, timers: Timers) -> None:
    world.publish(make_release("1.1.0"))
    world.wire.missing = manifest.USR
    attempts = []
    for minute in range(9):
        world.wire.requests.clear()
        assert check(world, 60, "1.1.0") == Code.DOWNLOAD_FAILED
        attempts += [minute] if len(world.wire.requests) > 1 else []
        world.system.sleep(60)
    assert attempts == [0, 1, 3, 7]
    world.wire.missing = "never"
    timers.trigger = ""  # the owner starts the unit
    assert check(world, 60, "1.1.0") == 0


def test_frequent_checks_do_not_undo_a_cancelled_reboot(world: World) -> None:
    world.publish(make_release("1.1.0"))
    check(world, 60, "1.1.0")
    manager.cancel(world.system)
    world.machine.now = world.system.path(manager.gates.REQUEST).stat().st_mtime
    for is_pending in (False, True):
        world.machine.reboot_pending = False
        check(world, 60, "1.1.0")
        assert world.machine.reboot_pending == is_pending
        world.machine.now += 45 * 60


def test_machines_that_boot_together_check_within_a_minute_at_different_times(
    world: World, timers: Timers
) -> None:
    check(world, 300)
    delays = set()
    for _ in range(8):
        timers.active = []
        world.machine.boot()
        judging.at_boot(world.system, print)
        delays.add(timers.seconds)
    assert len(delays) > 1 and max(delays) <= 60
