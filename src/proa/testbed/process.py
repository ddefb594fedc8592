"""Start and stop processes that may outlive the command that started them.

The kernel reuses process IDs. So a process is identified by its ID, its start time (field 22 of
/proc/PID/stat) and the ID of the boot: this module never stops a process that it did not start.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa import paths

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

# Children of this process: each must be waited for when it ends.
_children: dict[Process, subprocess.Popen[bytes]] = {}


@dataclass(frozen=True)
class Process:
    """The identity of a process; ``start`` is in clock ticks since the boot ``boot``."""

    pid: int
    start: int
    boot: str


def start(
    command: Sequence[str],
    *,
    directory: Path,
    log: Path,
    die_with_parent: bool,
    environment: Mapping[str, str] | None = None,
) -> Process:
    """Start ``command`` in a new session and append its output to ``log``.

    With ``die_with_parent`` the kernel kills it when this process ends for any reason. Call this
    from the main thread: the kernel kills it when the thread that started it ends.
    """
    # setpriv from util-linux, because a preexec_fn is unsafe with threads.
    guard = ["setpriv", "--pdeathsig", "KILL", "--"] if die_with_parent else []
    if environment is None:  # a relative PYTHONPATH would not work in ``directory``
        environment = {**os.environ, "PYTHONPATH": str(paths.PACKAGE.parent)}
    with log.open("ab") as output:
        child = subprocess.Popen(
            [*guard, *command],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    # Even a child that has already ended has an entry in /proc until it is waited for.
    started = _read(child.pid)[0]
    _children[started] = child
    return started


def identify(pid: int) -> Process | None:
    """Return the process that has ``pid`` now, or None if there is none or it is a zombie."""
    try:
        process, state = _read(pid)
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if state in "ZX" else process


def _read(pid: int) -> tuple[Process, str]:
    """Return the process and its state letter: see proc_pid_stat(5)."""
    stat = Path(f"/proc/{pid}/stat").read_text()
    # Field 2, the name, may contain spaces and brackets. No later field does.
    fields = stat.rpartition(")")[2].split()
    return Process(pid, int(fields[19]), _BOOT_ID.read_text().strip()), fields[0]


def is_running(process: Process) -> bool:
    """Return whether this process is still running."""
    return identify(process.pid) == process


def stop(process: Process, grace: float = 5.0) -> None:
    """Stop ``process`` if it is running: SIGTERM, then SIGKILL after ``grace`` seconds.

    With a ``grace`` of 0, send SIGKILL at once.
    """
    signals = ((signal.SIGTERM, grace), (signal.SIGKILL, 5.0))
    for number, timeout in signals if grace else signals[1:]:
        if not is_running(process):
            break
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, number)
        end = time.monotonic() + timeout
        while is_running(process) and time.monotonic() < end:
            time.sleep(0.02)
    # Collect the exit status of a child, so that it does not stay a zombie.
    if (child := _children.pop(process, None)) is not None:
        child.wait()


@contextlib.contextmanager
def stopped_on_error(process: Process) -> Iterator[None]:
    """Stop ``process`` if the body fails or is interrupted."""
    try:
        yield
    except BaseException:
        stop(process)
        raise


@contextlib.contextmanager
def ended_on_error(child: subprocess.Popen[str]) -> Iterator[None]:
    """Stop ``child`` if the body fails or is interrupted, and give it 30 seconds to clean up."""
    try:
        yield
    except BaseException:
        child.terminate()
        try:
            child.wait(30)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()
        raise
    finally:
        if child.stderr is not None:
            child.stderr.close()
