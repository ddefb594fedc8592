"""A payload that kills the updater repeatedly is skipped."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from proa.machine.commands import status
from proa.machine.system import http
from proa.machine.system.errors import MachineError
from proa.machine.update import payload as machine_payload
from proa.machine.update import stage
from proa.machine.update.state import MAX_DEATHS, Download, PayloadAttempt, Store
from proa.wire.payload.unpack import Resources, Stored, unpack
from support import payload_machine
from support.machine import Machine, make_release
from support.payload_machine import Network, Pair, Stop, only, serve, stage_release


@pytest.fixture
def machine(tmp_path: Path, pair: Pair) -> Machine:
    return payload_machine.make_machine(tmp_path / "machine", pair)


def attempts_by_name(machine: Machine) -> dict[str, PayloadAttempt]:
    """Return the recorded attempts by the name of their payload."""
    download = Store(machine.system()).load().download
    return {a.way: a for a in download.attempts.values()} if download else {}


class Trap:
    """Calls ``action`` after ``at`` groups were unpacked."""

    def __init__(self, action: Callable[[], object], at: int) -> None:
        self.action, self.at, self.groups = action, at, 0

    def __call__(self, blob: Stored, shop: Resources) -> Iterator[bytes]:
        self.groups += 1
        if self.groups > self.at:
            self.action()
        return unpack(blob, shop)


def trap(
    monkeypatch: pytest.MonkeyPatch, action: Callable[[], object], at: int
) -> Callable[[], None]:
    """Call ``action`` in each run after ``at`` groups; return a function that starts a new run."""
    trap = Trap(action, at)
    monkeypatch.setattr(machine_payload, "unpack", trap)

    def start_run() -> None:
        trap.groups = 0

    return start_run


def kill() -> None:
    raise Stop


def run_killed(act: Callable[[], object]) -> None:
    with pytest.raises((Stop, IndexError)):
        act()


def kill_at_the_delta(
    monkeypatch: pytest.MonkeyPatch, machine: Machine, release: stage.Release, deaths: int
) -> None:
    """Kill so many runs when they unpack their first group."""
    with monkeypatch.context() as patch:
        trap(patch, kill, 0)
        for _ in range(deaths):
            run_killed(lambda: stage_release(machine, release))


def test_a_delta_that_kills_the_updater_is_replaced_by_the_full_image(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The third group of the delta needs more memory than there is."""
    release = serve(network, pair)
    start, end = pair.delta.blob(2)
    deadly, unpacked_blobs = pair.delta.data[start:end], []

    def unpacked(blob: Stored, shop: Resources) -> Iterator[bytes]:
        unpacked_blobs.append(blob.read(0, blob.size))
        if unpacked_blobs[-1] == deadly:
            raise Stop
        return unpack(blob, shop)

    with monkeypatch.context() as patch:
        patch.setattr(machine_payload, "unpack", unpacked)
        for _ in range(MAX_DEATHS):
            run_killed(lambda: stage_release(machine, release))
    assert unpacked_blobs.count(deadly) == MAX_DEATHS
    messages: list[str] = []
    transfer = stage_release(machine, release, messages)
    assert transfer.way == "full image"
    (line,) = (line for line in messages if "skipping the delta from 1.0.0" in line)
    assert f"the updater was killed {MAX_DEATHS} times" in line
    (instead,) = transfer.instead
    assert instead.startswith(f"delta from 1.0.0: the updater was killed {MAX_DEATHS} times")
    assert machine.boot().version == pair.new.version


def test_a_run_killed_by_sigkill_counts(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel does this when memory runs out."""
    release = serve(network, pair)
    for death in range(1, MAX_DEATHS + 1):
        child = os.fork()
        if child == 0:
            try:
                trap(monkeypatch, lambda: os.kill(os.getpid(), signal.SIGKILL), 0)
                stage_release(machine, release)
            finally:
                os._exit(0)
        _, status_code = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status_code) == -signal.SIGKILL
        attempt = attempts_by_name(machine)["delta from 1.0.0"]
        assert (attempt.at_work, attempt.deaths) == (True, death - 1)
    assert stage_release(machine, release).way == "full image"
    assert machine.boot().version == pair.new.version


def test_a_crash_of_the_updater_counts(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = serve(network, pair)
    with monkeypatch.context() as patch:
        start_run = trap(patch, lambda: [][0], 0)
        for _ in range(MAX_DEATHS):
            start_run()
            run_killed(lambda: stage_release(machine, release))
    assert stage_release(machine, release).way == "full image"


def test_the_raw_image_is_used_if_both_payloads_kill_the_updater(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = serve(network, pair)
    trap(monkeypatch, kill, 0)
    for _ in range(2 * MAX_DEATHS):
        run_killed(lambda: stage_release(machine, release))
    transfer = stage_release(machine, release)
    assert (transfer.way, len(transfer.instead)) == ("raw image", 2)
    assert machine.boot().version == pair.new.version


@pytest.mark.parametrize("chunks", [1, 3])
@pytest.mark.parametrize("index", [0, 1])
def test_killed_runs_that_make_progress_complete_the_payload(
    machine: Machine, network: Network, pair: Pair, index: int, chunks: int
) -> None:
    """Each run is killed after a few chunks of the download."""
    release = serve(network, pair)
    release = only(release, *range(index, 2))
    run = 0
    while True:
        run += 1
        remaining = chunks

        def chunk(_url: str, _offset: int) -> None:
            nonlocal remaining
            if remaining == 0:
                raise Stop
            remaining -= 1

        network.chunk = chunk
        try:
            transfer = stage_release(machine, release)
            break
        except Stop:
            pass
    assert run > MAX_DEATHS
    assert transfer.way == ("delta from 1.0.0", "full image")[index]
    assert transfer.instead == ()
    assert machine.boot().version == pair.new.version


@pytest.mark.parametrize("reason", ["interrupted", "the network fails"])
def test_interruptions_and_errors_do_not_count(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    """These are Ctrl-C, `systemctl stop`, a reboot, and a network that fails."""

    def stop() -> None:
        raise KeyboardInterrupt if reason == "interrupted" else http.FetchError("no route")

    release = serve(network, pair)
    with monkeypatch.context() as patch:
        start_run = trap(patch, stop, 1)
        for _ in range(10):
            start_run()
            with pytest.raises((KeyboardInterrupt, MachineError)):
                stage_release(machine, release)
    attempt = attempts_by_name(machine)["delta from 1.0.0"]
    assert (attempt.at_work, attempt.deaths) == (False, 0)
    assert stage_release(machine, release).way == "delta from 1.0.0"


def test_an_interruption_does_not_reset_the_count(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = serve(network, pair)

    def interrupted() -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        for _ in range(MAX_DEATHS):
            trap(patch, kill, 0)
            run_killed(lambda: stage_release(machine, release))
            trap(patch, interrupted, 0)
            with pytest.raises(KeyboardInterrupt):
                stage_release(machine, release)
    assert stage_release(machine, release).way == "full image"


def test_killed_runs_stay_counted_if_the_raw_image_fails_too(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rejected payload may be the fault of the network; a killed updater is not."""
    release = serve(network, pair)
    kill_at_the_delta(monkeypatch, machine, release, MAX_DEATHS)
    files = dict(network.files)
    network.files.clear()
    with pytest.raises(MachineError):
        stage_release(machine, release)
    assert attempts_by_name(machine)["full image"].refused == ""
    network.files.update(files)
    transfer = stage_release(machine, release)
    assert transfer.way == "full image"


def test_another_release_resets_the_count(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = serve(network, pair)
    kill_at_the_delta(monkeypatch, machine, release, MAX_DEATHS)
    other = make_release("1.0.5")
    machine.releases[other.root_hash] = other
    for name, data in other.content.items():
        network.files[f"http://other/{name}"] = data
    urls = {name: [f"http://other/{name}"] for name in other.content}
    assert list(machine.system().state_dir.glob("partial-*"))
    stage_release(machine, stage.Release(other.manifest, urls))
    assert not list(machine.system().state_dir.glob("partial-*"))
    assert stage_release(machine, release).way == "delta from 1.0.0"


def test_status_shows_skipped_payloads_with_the_reason(
    machine: Machine, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = serve(network, pair)
    kill_at_the_delta(monkeypatch, machine, release, MAX_DEATHS + 1)
    report = status.gather(machine.system())
    text = f"delta from 1.0.0: the updater was killed {MAX_DEATHS} times"
    assert f"Skipped   {text}" in status.as_text(report)
    assert [line.startswith(text) for line in report.skipped] == [True]


# --- Counting -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("attempt", "here", "deaths"),
    [
        (PayloadAttempt("a"), (0, 0), 0),
        (PayloadAttempt("a", at_work=True), (0, 0), 1),
        (PayloadAttempt("a", at_work=True, deaths=1, done=(0, 0)), (0, 0), 2),
        (PayloadAttempt("a", at_work=True, deaths=1, done=(0, 0)), (0, 1), 1),
        (PayloadAttempt("a", at_work=True, deaths=1, done=(0, 9)), (5, 0), 1),
        (PayloadAttempt("a", at_work=True, deaths=1, done=(5, 0)), (4, 9), 2),
        (PayloadAttempt("a", at_work=False, deaths=1, done=(5, 0)), (9, 9), 1),
    ],
)
def test_progress_resets_the_count(
    attempt: PayloadAttempt, here: tuple[int, int], deaths: int
) -> None:
    download = Download("1.1.0", "b", {"usr": here[0]}, {"head": attempt})
    counted = download.count_deaths(here[1]).attempts["head"]
    assert (counted.at_work, counted.deaths) == (False, deaths)
    assert counted.done >= attempt.done
