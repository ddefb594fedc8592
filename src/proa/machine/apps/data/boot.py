"""Record which containers are due after a boot, and keep Docker from starting them too early.

Docker has no setting for that, but it skips a container that has never run. So before it starts,
this clears that flag in the container's file. The next ``docker start`` sets it again.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path

from proa import reserve
from proa.machine.apps import departure, model, standby, store
from proa.machine.apps.data import mounts, snapshots
from proa.machine.apps.store import App, LastStop, Model
from proa.machine.fleet import NETDEV
from proa.machine.system import disk, docker
from proa.machine.system.machine import System
from proa.wire.errors import UserError

WAITING = "/run/proa/apps-waiting"
"""Exists while an application waits for a mount or for other machines, or is to be retired."""

_MOUNT_SECONDS = 240
_STANDBY_SECONDS = 120


def hold(system: System) -> None:
    """Leave to Docker only the containers that are due, and need nothing."""
    if docker.has_process(system):  # each unit that wants Docker starts this one, too
        return
    root = system.path(system.output("/usr/lib/proa/docker-root").strip())
    described = dict(_containers(root))
    by_app = {
        app.name: {
            file: container
            for file, container in described.items()
            if _labels(container).get("com.docker.compose.project") == app.name
        }
        for app in store.all_apps(system)
    }
    stopped = [
        App(system, name)
        for name, own in by_app.items()
        if not any(_has_outlived_docker(system, container) for container in own.values())
    ]
    if not standby.has_begun(system) and (names := [a.name for a in stopped if _may_have_left(a)]):
        standby.begin(system, names)
    for name, own in by_app.items():
        _hold(App(system, name), own)
    if standby.read(system).apps:  # it asks the other machines while Docker starts
        system.run(["systemctl", "start", "--no-block", "proa-upkeep@takeover.service"], 60)


def _may_have_left(app: App) -> bool:
    """Return whether `proa machines empty` could have started an application on another machine.

    One more copy of an application without data and without jobs does no harm.
    """
    if not app.system.path(NETDEV).exists():
        return False
    from proa.machine.apps.data import data_paths  # Docker waits, and most machines are alone
    from proa.machine.apps.schedule import record as schedule
    from proa.machine.fleet import store as map_store
    from proa.wire import app_backups

    try:
        known = map_store.read(app.system)
    except UserError:  # it is damaged, so anything may have left
        return app.current() is not None
    others = known.others(map_store.own_name(app.system)).keys()
    if not others or (current := app.current()) is None or departure.is_due(app):
        return False
    if data_paths.is_stateful(app, current):
        return bool(app_backups.in_keys(app.keys()))
    runs_jobs = bool(current.settings.schedule) and schedule.read(app).is_here
    return runs_jobs or not others & known.copies(app.name).keys()


def _has_outlived_docker(system: System, container: Model) -> bool:
    state = container["State"]
    return state["Running"] and container["ID"] in system.text(f"/proc/{state['Pid']}/cgroup")


def must_not_run(app: App) -> bool:
    """Return whether an application has left this machine, may have, or has not arrived yet."""
    if app.system.path(NETDEV).exists():
        from proa.machine.apps.move import record as moves  # most machines are alone

        if moves.awaited_source(app):
            return True
    try:
        return bool(standby.reason(app)) or departure.read(app) is not None
    except UserError:  # the map is damaged
        return True


def lacks_data(app: App) -> bool:
    """Return whether the data of an application is not there, or is being restored."""
    current = app.current()
    lacks_mount = current is not None and bool(mounts.missing(app.system, current))
    return lacks_mount or (app.directory / snapshots.PENDING_RESTORE).exists()


def _hold(app: App, described: Mapping[Path, Model]) -> None:
    system = app.system
    current = app.current()
    if is_blocked := lacks_data(app) or must_not_run(app):
        if current is not None and mounts.missing(system, current):
            app.change_state(is_incomplete=True)
        system.run_dir.mkdir(parents=True, exist_ok=True)
        system.path(WAITING).touch()
    # The first container that Docker starts could take the space that the others need.
    is_full = reserve.is_needed(reserve.LARGE)
    earlier = app.last_stop()
    due = {}
    ended = []
    changed = {}
    for file, container in described.items():
        state = container["State"]
        if _has_outlived_docker(system, container):
            continue
        name = _labels(container).get("com.docker.compose.service", "")
        flags = {"HasBeenStartedBefore": False}
        if _has_run(file, container, earlier):
            due[container["ID"]] = state["StartedAt"]
            service = current.services.get(name, {}) if current else {}
            # Any `docker kill --signal` sets the second flag.
            flags = {"HasBeenManuallyStopped": False}
            if is_blocked or is_full or service.get("depends_on"):
                flags["HasBeenStartedBefore"] = False
        if _labels(container).get("com.docker.compose.oneoff") != "True":
            has_ended = container["ID"] not in due and not state["StartedAt"].startswith("0001")
            is_success = state["ExitCode"] == 0 and not container["HasBeenManuallyStopped"]
            ended.append((name, has_ended and is_success))
        if {**container, **flags} != container:
            changed[file] = {**container, **flags}
    app.save_last_stop(LastStop(due=due))
    app.note_finished(ended)
    for file, container in changed.items():
        system.files.replace(file, json.dumps(container), 0o600)


def _has_run(file: Path, container: Model, earlier: LastStop) -> bool:
    """Return whether a service's container ran when Docker stopped, or was still to be started."""
    labels = _labels(container)
    if model.JOB in labels or labels.get("com.docker.compose.oneoff") == "True":
        return False
    state = container["State"]
    if state["Running"]:  # the power was cut
        return True
    if container["HasBeenManuallyStopped"]:
        return False
    # Before Docker stops containers, /usr/lib/proa/docker-settings gives them such a policy.
    policy = _read(file.with_name("hostconfig.json")).get("RestartPolicy", {}).get("Name")
    is_marked = policy in ("always", "unless-stopped") and container["HasBeenStartedBefore"]
    return bool(is_marked or earlier.due.get(container["ID"]) == state["StartedAt"])


def _containers(root: Path) -> Iterator[tuple[Path, Model]]:
    for top in (root, *disk.listing(root, "*.*")):  # the others are for userns-remap
        for directory in disk.listing(top / "containers"):
            yield directory / "config.v2.json", _read(directory / "config.v2.json")


def _read(file: Path) -> Model:
    try:
        return dict(json.loads(disk.read(file) or "{}"))
    except ValueError:  # Docker skips such a container, too
        return {}


def _labels(container: Model) -> Mapping[str, str]:
    return container.get("Config", {}).get("Labels") or {}


def missing_mounts(system: System) -> list[str]:
    """Return the mounts that applications wait for."""
    revisions = filter(None, (app.current() for app in store.all_apps(system)))
    return [point for revision in revisions for point in mounts.missing(system, revision)]


def wait_for_other_machines(system: System) -> None:
    """Wait while applications are on standby, unless that will take long."""
    deadline = system.monotonic() + _STANDBY_SECONDS
    while standby.is_brief(system) and system.monotonic() < deadline:
        system.sleep(0.1)


def wait_for_mounts(system: System) -> None:
    """Wait while systemd is still trying to mount something that an application needs."""
    deadline = system.monotonic() + _MOUNT_SECONDS
    while (points := missing_mounts(system)) and system.monotonic() < deadline:
        units = system.output("systemd-escape", "--path", "--suffix=mount", *points).split()
        patterns = (unit.replace("\\", "?") for unit in units)
        if not system.has_job(*patterns):
            return
        system.sleep(1)
