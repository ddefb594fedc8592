"""Run one updater at a time, and publish its progress.

An updater holds a lock (flock) on ``/run/proa/update.lock`` and writes ``progress.json`` beside it.
That file is out of date if nobody holds the lock.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator

from proa.machine.system import file_locks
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
    wait_for_check(system)
    try:
        held = file_locks.acquire(path, create=0o644, timeout=seconds, sleep=system.sleep)
    except BlockingIOError:
        pid = path.read_text("ascii", "replace").strip()
        raise MachineError(
            Code.BUSY,
            f"another updater is running (process {pid or 'unknown'})",
            "`proactl status` shows its progress",
        ) from None
    with held:
        path.write_text(f"{os.getpid()}\n")
        try:
            yield
        finally:
            (system.run_dir / "progress.json").unlink(missing_ok=True)


def wait_for_check(system: System) -> None:
    """Wait briefly while an updater only checks for a version, which it may do every minute."""
    for _ in range(_CHECK_SECONDS * 2):
        if read(system).operation != "checking":
            return
        system.sleep(0.5)


def publish(system: System, activity: Activity) -> None:
    """Publish the progress to all users."""
    Files().replace(system.run_dir / "progress.json", json.dumps(asdict(activity)))


def read(system: System) -> Activity:
    """Return the progress of the running updater, or an idle one if none is running."""
    path = system.run_dir / "update.lock"
    with contextlib.suppress(OSError, ValueError, TypeError):
        try:
            with file_locks.acquire(path, create=None, shared=True, timeout=0):
                return Activity()
        except BlockingIOError:
            return Activity(**json.loads((system.run_dir / "progress.json").read_text()))
    return Activity()
