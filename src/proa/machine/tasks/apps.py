"""Report applications, and let commands that change one on several machines take turns."""

from __future__ import annotations

import contextlib
import os
import select
import time
from collections.abc import Callable, Iterator
from typing import IO

from proa.machine.apps import store
from proa.machine.apps.store import App
from proa.machine.system import file_locks
from proa.machine.system.machine import System
from proa.machine.system.progress import Report
from proa.wire.apps import check_name
from proa.wire.delays import Delays
from proa.wire.errors import UserError
from proa.wire.tasks import HEARTBEAT_SECONDS, AppState, HoldRequests, RecordSource, ReserveApp

_SILENCE_SECONDS = 6 * HEARTBEAT_SECONDS
_HOLD_SILENCE_SECONDS = 2 * HEARTBEAT_SECONDS + 5
"""Held requests must not reach their own timeout."""


def read(system: System) -> dict[str, AppState]:
    """Return the applications, including removed ones."""
    return {app.name: _state(app) for app in store.all_apps(system)}


def _state(app: App) -> AppState:
    if (current := app.current()) is None:
        return AppState(was_removed=bool(app.state().highest) and not app.revisions())
    first = app.revision(current.source_revision or current.number)
    return AppState(
        revision=current.number,
        source_hash=current.source_hash,
        source_revision=current.source_revision,
        user=first.user if first else "",
    )


def record_source(system: System, task: RecordSource) -> None:
    """Add the hash of its source to a revision."""
    app = App(system, check_name(task.app))
    if revision := app.revision(task.revision):
        app.save(revision.with_source(task.source_hash, revision))


@contextlib.contextmanager
def reserved(system: System, task: ReserveApp, report: Report) -> Iterator[None]:
    """Hold an application's reservation. Its file says who has it."""
    path = f"/run/proa/app-{check_name(task.app)}.reserved"
    parent = os.getppid()
    while True:
        with contextlib.suppress(BlockingIOError):
            lock = file_locks.acquire(system.path(path), timeout=1)
            break
        if os.getppid() != parent:
            raise UserError("the connection was closed")
        report(f"waiting for {system.text(path) or 'another command'}")
    with lock:
        since = time.strftime("%H:%M:%S UTC", time.gmtime(system.now()))
        system.path(path).write_text(f"{task.user}, who has been changing {task.app} since {since}")
        yield


def hold_requests(
    system: System, task: HoldRequests, stream: IO[bytes], confirm: Callable[[], None]
) -> Delays:
    """Hold an application's requests until the workstation releases them, or is gone."""
    from proa.machine.apps.web import holds  # the other tasks need none of the proxy

    with holds.held(App(system, check_name(task.app))) as hold:
        confirm()
        wait_for_release(stream, _HOLD_SILENCE_SECONDS)
    return hold.delays


def wait_for_release(stream: IO[bytes], silence: float = _SILENCE_SECONDS) -> None:
    """Return when the workstation sends anything but its heartbeat, or has stopped sending it."""
    while select.select([stream], [], [], silence)[0]:
        if not os.read(stream.fileno(), 4096).isspace():
            return
