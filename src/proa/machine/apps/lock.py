"""The lock that lets one application change at a time, because a verdict is about the machine.

While a program has the lock, the file :data:`apps.BUSY` describes it as a :class:`Holder`.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any

from proa.machine import apps
from proa.machine.apps import store
from proa.machine.apps.errors import Reporter
from proa.machine.apps.schedule import locks as job_locks
from proa.machine.system import disk
from proa.machine.system.machine import System
from proa.wire.apps import known_fields

RECOVERY = "the recovery of the applications"
POLL_SECONDS = 0.2

_NAME = "apps"
_QUIET_SECONDS = 2
"""A shorter wait needs no explanation."""


@dataclass(frozen=True, kw_only=True)
class Holder:
    """What has the lock."""

    title: str = "another change"
    """Such as "the deployment of shop"."""
    app: str = ""
    user: str = ""
    is_change: bool = True
    """False if it only reads the application."""
    is_move: bool = False
    """If so, not even a reboot that an operator has requested begins."""
    since: float = 0
    pid: int = 0
    job: str = ""
    """The job that runs now."""
    blocker: str = "an interruption could leave an application or its data incomplete"
    """Why it cannot be cancelled now, or ""."""
    cancelled_by: str = ""

    def describe(self) -> str:
        """Return a sentence about who does what, and since when."""
        user = f" by {self.user}" if self.user else ""
        since = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(self.since))
        job = f", and waits for the job {self.job}" if self.job else ""
        return f"{self.title}{user} has been running since {since}{job}"

    def explain(self) -> str:
        """Also say how to end it, or why that is not possible."""
        if self.cancelled_by:
            advice = f"{self.cancelled_by} has cancelled it"
        elif self.blocker:
            advice = f"it ends by itself, and cannot be cancelled: {self.blocker}"
        else:
            command = f"apps cancel {self.app}"
            advice = f"to end it, run `proa {command}`, or `sudo proactl {command}` on the machine"
        return f"{self.describe()}; {advice}"


@contextlib.contextmanager
def exclusive(
    system: System, holder: Holder, reporter: Reporter, *, job_seconds: float | None = None
) -> Iterator[None]:
    """Wait for the lock, and hold it. Until then, ``reporter`` gets progress at each attempt.

    It first waits for the application's scheduled jobs, until they have run for ``job_seconds``.
    By default, a change waits for their end, and anything else not at all.
    """
    if job_seconds is None:
        job_seconds = math.inf if holder.is_change else 0
    with _between_jobs(system, holder.app, job_seconds, reporter), _acquire(system, reporter):
        with record_locked(system):
            write(system, replace(holder, since=system.now(), pid=os.getpid()))
        try:
            with restarting(system):  # one that has begun ends first, and no other begins
                pass
            yield
        finally:
            with record_locked(system):
                system.path(apps.BUSY).unlink(missing_ok=True)


def wait_until_free(system: System, reporter: Reporter) -> None:
    """Wait as for the lock, without keeping it."""
    with _acquire(system, reporter):
        pass


@contextlib.contextmanager
def _between_jobs(system: System, app: str, seconds: float, reporter: Reporter) -> Iterator[None]:
    """Let no scheduled job of an application start, and wait for those that run."""
    if not app or not seconds:
        yield
        return
    explained = set()
    with _retry(system, lambda: job_locks.keep_from_starting(system, app), reporter):
        while jobs := [
            job
            for job, since in job_locks.running(system, app).items()
            if system.now() - since < seconds
        ]:
            reporter.progress(f"waiting for the job {jobs[0]} of {app}")
            if jobs[0] not in explained and seconds == math.inf:
                explained.add(jobs[0])
                reporter.note(f"the job {jobs[0]} is running; `proa apps cancel {app}` ends it")
            system.sleep(POLL_SECONDS)
        yield


def _acquire(system: System, reporter: Reporter) -> contextlib.AbstractContextManager[object]:
    return _retry(system, lambda: store.locked(system, _NAME, wait=False), reporter)


def _retry(
    system: System,
    attempt: Callable[[], contextlib.AbstractContextManager[object]],
    reporter: Reporter,
) -> contextlib.AbstractContextManager[object]:
    """Take a lock as soon as it is free."""
    began = system.monotonic()
    explained = ""
    while True:
        with contextlib.suppress(BlockingIOError):
            return attempt()
        holder = read(system)
        reporter.progress(f"waiting for {(holder or Holder()).title}")
        is_long = system.monotonic() - began >= _QUIET_SECONDS
        if holder and is_long and holder.explain() != explained:
            explained = holder.explain()
            reporter.note(explained)
        system.sleep(POLL_SECONDS)


def current_holder(system: System) -> Holder | None:
    """Return what has the lock. A program that was killed has left its record, but not the lock."""
    if (holder := read(system)) is None:
        return None
    try:
        with store.locked(system, _NAME, wait=False):
            return None
    except BlockingIOError:
        return holder


def read(system: System) -> Holder | None:
    """Return the record of the last holder, unless it has released the lock."""
    content = disk.read(system.path(apps.BUSY))
    return None if content is None else Holder(**known_fields(Holder, json.loads(content or "{}")))


def own_record(system: System) -> Holder | None:
    """Return the record if this process has the lock."""
    holder = read(system)
    return holder if holder is not None and holder.pid == os.getpid() else None


def update(system: System, **values: Any) -> None:
    """Change the record if this process has the lock."""
    with record_locked(system):
        if holder := own_record(system):
            write(system, replace(holder, **values))


def restarting(system: System) -> contextlib.AbstractContextManager[object]:
    """Keep changes from beginning while a hung service restarts. One may be running already."""
    return store.locked(system, "apps-restart")


def record_locked(system: System) -> contextlib.AbstractContextManager[object]:
    """Keep others from changing the record."""
    return store.locked(system, "apps-holder")


def write(system: System, holder: Holder) -> None:
    """Replace the record. The caller has called :func:`record_locked`."""
    system.files.replace(system.path(apps.BUSY), json.dumps(asdict(holder)), 0o600)
