"""Only processes that the lab started are stopped."""

from __future__ import annotations

import dataclasses
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import proa
from proa.testbed import process
from proa.testbed.process import Process


@pytest.fixture
def sleeper(tmp_path: Path) -> Iterator[Process]:
    started = process.start(
        ["sleep", "600"], directory=tmp_path, log=tmp_path / "log", die_with_parent=False
    )
    yield started
    process.stop(started)


def test_a_started_process_runs_until_it_is_stopped(sleeper: Process) -> None:
    assert process.is_running(sleeper)
    process.stop(sleeper)
    assert not process.is_running(sleeper)


def test_a_stopped_process_can_be_stopped_again(sleeper: Process) -> None:
    process.stop(sleeper)
    process.stop(sleeper)


@pytest.mark.parametrize("change", [{"start": 1}, {"boot": "another"}])
def test_another_process_with_the_same_pid_is_not_stopped(
    sleeper: Process, change: dict[str, object]
) -> None:
    other = dataclasses.replace(sleeper, **change)  # type: ignore[arg-type]
    assert not process.is_running(other)
    process.stop(other, grace=0)
    assert process.is_running(sleeper)


def test_a_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    log = tmp_path / "log"
    stubborn = process.start(
        ["sh", "-c", "trap '' TERM; echo ready; while :; do sleep 0.1; done"],
        directory=tmp_path,
        log=log,
        die_with_parent=False,
    )
    while "ready" not in log.read_text():
        time.sleep(0.01)
    process.stop(stubborn, grace=0.2)
    assert not process.is_running(stubborn)


def test_output_is_logged(tmp_path: Path) -> None:
    log = tmp_path / "log"
    started = process.start(
        ["sh", "-c", "echo out; echo err >&2"], directory=tmp_path, log=log, die_with_parent=False
    )
    while process.is_running(started):
        time.sleep(0.01)
    process.stop(started)
    assert log.read_text() == "out\nerr\n"


def test_a_process_can_end_with_the_process_that_started_it(tmp_path: Path) -> None:
    starter = """
import os, signal, sys
from pathlib import Path
from proa.testbed import process
p = process.start(["sh", "-c", "echo ready; exec sleep 600"], directory=Path("."),
                  log=Path("log"), die_with_parent=True)
while "ready" not in Path("log").read_text():
    pass
print(p.pid, p.start, p.boot, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
    result = subprocess.run(
        [sys.executable, "-c", starter],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "PYTHONPATH": str(Path(proa.__file__).parents[1])},
        capture_output=True,
        text=True,
        check=False,
    )
    pid, start, boot = result.stdout.split()
    orphan = Process(int(pid), int(start), boot)
    # The kernel sends the signal when the starter ends. Wait for its delivery.
    end = time.monotonic() + 10
    while process.is_running(orphan) and time.monotonic() < end:
        time.sleep(0.01)
    assert not process.is_running(orphan)
