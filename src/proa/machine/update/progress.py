"""Run one updater at a time, and publish its progress.

An updater holds a lock (flock) on ``/run/proa/update.lock`` and writes ``progress.json`` beside it.
That file is out of date if nobody holds the lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator

from proa.machine.system.disk import Files
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.record import asdict, dataclass


@dataclass(frozen=True)
class Activity:
    """What the running updater is doing."""

    operation: str = "idle"
    """"idle", "checking", "downloading", "verifying" or "finalizing"."""
    version: str = ""
    done: int = 0
    """Bytes written so far."""
    size: int = 0
    """Bytes to write in all."""


REBOOT = "/run/proa/reboot.json"
"""What the pending reboot waits for. The reboot manager writes it."""
_CHECK_SECONDS = 60  # a check includes the health checks


def reboot_waits_for(system: System) -> str:
    """Return why the machine does not reboot yet, or ""."""
    try:
        return str(json.loads(system.text(REBOOT))["reason"])
    except (ValueError, KeyError, TypeError):
        return ""


@contextlib.contextmanager
def lock(system: System, seconds: int = 0) -> Iterator[None]:
    """Hold the updater's lock, or raise :class:`MachineError` if it is not free in ``seconds``."""
    path = system.run_dir / "update.lock"
    path.parent.mkdir(parents=True, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        wait_for_check(system)
        while not _try_lock(fd):
            if seconds <= 0:
                pid = os.pread(fd, 20, 0).decode("ascii", "replace").strip()
                raise MachineError(
                    Code.BUSY,
                    f"another updater is running (process {pid or 'unknown'})",
                    "`proactl status` shows its progress",
                )
            system.sleep(1)
            seconds -= 1
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        try:
            yield
        finally:
            (system.run_dir / "progress.json").unlink(missing_ok=True)
    finally:
        os.close(fd)


def wait_for_check(system: System) -> None:
    """Wait briefly while an updater only checks for a version, which it may do every minute."""
    for _ in range(_CHECK_SECONDS * 2):
        if read(system).operation != "checking":
            return
        system.sleep(0.5)


def _try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def publish(system: System, activity: Activity) -> None:
    """Publish the progress to all users."""
    Files().replace(system.run_dir / "progress.json", json.dumps(asdict(activity)))


def read(system: System) -> Activity:
    """Return the progress of the running updater, or an idle one if none is running."""
    try:
        with (system.run_dir / "update.lock").open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                text = (system.run_dir / "progress.json").read_text()
                return Activity(**json.loads(text))
    except (OSError, ValueError, TypeError):
        pass
    return Activity()
