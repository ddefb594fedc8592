"""Stop the copies that have left this machine. Their data and their revisions stay."""

from __future__ import annotations

import contextlib
import os
from dataclasses import replace
from pathlib import Path

from proa.machine.apps import containers, departure, deploy_keys, requests, store
from proa.machine.apps.data import boot, data_paths, snapshots
from proa.machine.apps.errors import FAILURES
from proa.machine.apps.schedule import record as schedule
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import proxy
from proa.machine.system import docker
from proa.machine.system.machine import System

_DRAIN_SECONDS = 30


def follow_map(system: System) -> None:
    """Stop the copies with data at once, even during a change, and let a unit retire all."""
    due = [app for app in store.all_apps(system) if departure.is_due(app)]
    if not due or not docker.has_process(system):  # without Docker, the boot does it
        return
    system.path(boot.WAITING).touch()
    try:
        for app in due:
            if (current := app.current()) and data_paths.is_stateful(app, current):
                _halt(app)
    finally:
        system.run(["systemctl", "start", "--no-block", "proa-apps-data.service"], 60)


def retire(app: App) -> None:
    """Take the current revision from a copy that has left. The caller has the lock.

    This leaves a trial, whose end removes the containers.
    """
    left = departure.by_map(app)
    current = app.current()
    if left is None or current is None:
        return
    has_data = data_paths.is_stateful(app, current)
    if not has_data:
        with contextlib.suppress(*FAILURES):
            _finish_requests(app, current)
    _halt(app)
    is_changed = bool(left.taken_over) and _has_changed(app, current, since=left.taken_over)
    departure.save(app, replace(left, revision=current.number, has_later_writes=is_changed))
    deploy_keys.replace_all(app, ())
    schedule.forget(app)
    app.system.files.remove(app.directory / snapshots.PENDING_RESTORE)  # it has a revision to start
    for snapshot in snapshots.read_all(app):
        if snapshot.needs_backup:
            snapshots.save(app, replace(snapshot, needs_backup=False))
    app.change_state(current=0, trial=current.number, is_serving=False, is_incomplete=False)


def _finish_requests(app: App, revision: Revision) -> None:
    proxy.sync(app.system)
    hosts = {container.address for container in containers.find(app) if container.address}
    targets = sorted((host, route.port) for host in hosts for route in revision.routes)
    proxy.drain(app.system, targets, _DRAIN_SECONDS)


def _halt(app: App) -> None:
    """Stop the containers. With the policy "always", Docker would start them again at boot."""
    requests.write_guard(app, None)
    if present := containers.find(app):
        docker.run(app.system, "update", "--restart=no", *(container.id for container in present))
        containers.stop(app, present)


def _has_changed(app: App, revision: Revision, *, since: float) -> bool:
    """Return whether a file of the application's data was written after a time."""
    tops = [Path(data_path.path) for data_path in data_paths.find(app, revision, ())[0]]
    below = (
        Path(parent, name) for top in tops for parent, _, names in os.walk(top) for name in names
    )
    files = (file for group in (filter(Path.is_file, tops), below) for file in group)
    return any(file.lstat().st_mtime > since for file in files)
