"""Pressing Ctrl-C during ``./proa up`` leaves no processes, mounts or temporary files."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import proa
from proa import paths
from proa.factory import build, cache, recipe

pytestmark = pytest.mark.machine

CHECKOUT = Path(proa.__file__).parents[2]

# The steps that are interrupted, and a program that runs in each.
STEPS = {
    "installing the SDK": "dpkg",
    "installing the packages": "dpkg",
    "unpacking the packages": "tar",
    "compressing /usr": "mkfs.erofs",
}

_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


@pytest.fixture
def caches() -> Iterator[Path]:
    """Return a new cache that already has all downloads."""
    warm = paths.cache_dir()
    build.prepare(recipe.load(recipe.DEFAULT).packages, warm, print)
    with cache.scratch(warm) as directory:
        new = directory / "cache"
        new.mkdir()
        for pointer in (warm / "snapshot", *warm.glob("snapshot-*")):
            (new / pointer.name).write_text(pointer.read_text())
        for path in [*(warm / name for name in ("snapshots", "downloads")), *warm.glob("venv-*")]:
            (new / path.name).symlink_to(path)
        yield new


@pytest.fixture
def adopt_orphans() -> Iterator[None]:
    """Make processes whose parents have ended children of this process, to find them all."""
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    yield
    assert libc.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0) == 0


@pytest.mark.usefixtures("adopt_orphans")
@pytest.mark.parametrize("step", STEPS)
def test_nothing_remains_after_an_interruption(step: str, caches: Path, tmp_path: Path) -> None:
    warm, home = paths.cache_dir(), tmp_path / "home"
    if step != "installing the SDK":
        (caches / "sdk").symlink_to(warm / "sdk")
    if step in ("unpacking the packages", "compressing /usr"):
        (caches / "trees").symlink_to(warm / "trees")
    existing = children()
    up = subprocess.Popen(
        [CHECKOUT / "proa", "up"],
        env={**os.environ, "PROA_CACHE": str(caches), "PROA_HOME": str(home)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        # The signal is ignored if the tests run in the background, and children would inherit that.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    try:
        wait_for(lambda: STEPS[step] in programs(up.pid), up, 300)
        # Like a terminal, send it to all processes at once.
        os.killpg(up.pid, signal.SIGINT)
        output, _ = up.communicate(timeout=60)
    finally:
        if up.poll() is None:
            os.killpg(up.pid, signal.SIGKILL)
            up.wait()
    assert up.returncode == 130, output
    assert left_running(children() - existing) == []
    assert mounted(caches, home) == []
    assert list(caches.glob("work-*")) == []
    assert [path for path in (home / "releases").glob("*") if path.exists()] == []
    assert [path for path in (home / "machines").iterdir() if path.is_dir()] == []


def wait_for(ready: Callable[[], bool], process: subprocess.Popen[str], seconds: float) -> None:
    """Wait until ``ready()`` returns True, and fail if the process ends before."""
    end = time.monotonic() + seconds
    while not ready():
        assert process.poll() is None, process.communicate()[0]
        assert time.monotonic() < end
        time.sleep(0.1)


def programs(session: int) -> set[str]:
    """Return the names of the programs in a session, in any namespace."""
    names = set()
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            # proc_pid_stat(5): pid (name) state parent group session
            head, _, tail = stat.read_text().rpartition(")")
            if int(tail.split()[3]) == session:
                names.add(head.partition("(")[2])
    return names


def children() -> set[int]:
    """Return the process IDs of this process's children."""
    tasks = Path("/proc/self/task").glob("*/children")
    return {int(pid) for task in tasks for pid in task.read_text().split()}


def left_running(pids: set[int]) -> list[str]:
    """Wait for these children; return the command lines of those that still run after 5 seconds."""
    end = time.monotonic() + 5
    while pids and time.monotonic() < end:
        pids = {pid for pid in pids if os.waitpid(pid, os.WNOHANG)[0] == 0}
        time.sleep(0.05)
    return [Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ") for pid in pids]


def mounted(*directories: Path) -> list[str]:
    """Return the mount points in these directories."""
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    points = (Path(line.split()[4]) for line in lines)
    return [str(point) for point in points if any(map(point.is_relative_to, directories))]
