"""Keep Docker from starting an application whose data is not there, or is being restored.

Docker has no setting for that. So before it starts, this changes the restart policy in the files
of those containers. Once Docker runs, they get their policy back, and Proa starts them itself.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

from proa.machine.apps import store
from proa.machine.apps.data import mounts, snapshots
from proa.machine.apps.store import App
from proa.machine.system import disk, docker
from proa.machine.system.machine import System

WAITING = "/run/proa/apps-waiting"
"""Exists while an application waits for a mount."""

_POLICIES = "held-containers.json"
_MOUNT_SECONDS = 240


def hold(system: System) -> None:
    """Turn off the restart policies of applications that must not start. Docker does not run."""
    for app in store.all_apps(system):
        current = app.current()
        lacks_mount = current is not None and bool(mounts.missing(system, current))
        if not lacks_mount and not (app.directory / snapshots.PENDING_RESTORE).exists():
            continue
        if lacks_mount:
            app.change_state(is_incomplete=True)
        system.run_dir.mkdir(parents=True, exist_ok=True)
        system.path(WAITING).touch()
        files = {file: json.loads(file.read_bytes()) for file in _host_configurations(app)}
        policies = {file.parent.name: values["RestartPolicy"] for file, values in files.items()}
        app.write(_POLICIES, json.dumps(policies | _held(app)))
        for file, values in files.items():
            never = {"Name": "no", "MaximumRetryCount": 0}
            system.files.replace(file, json.dumps(values | {"RestartPolicy": never}), 0o600)


def _host_configurations(app: App) -> Iterator[Path]:
    root = app.system.path(app.system.output("/usr/lib/proa/docker-root").strip())
    for top in (root, *disk.listing(root, "*.*")):  # the others are for userns-remap
        for directory in disk.listing(top / "containers"):
            container = json.loads(disk.read(directory / "config.v2.json") or "{}")
            labels = container.get("Config", {}).get("Labels") or {}
            if labels.get("com.docker.compose.project") == app.name:
                yield directory / "hostconfig.json"


def _held(app: App) -> dict[str, dict[str, object]]:
    return dict(json.loads(disk.read(app.directory / _POLICIES) or "{}"))


def release(app: App) -> None:
    """Give the containers their restart policies back. That does not start them."""
    for container, policy in _held(app).items():
        retries = f":{policy['MaximumRetryCount']}" if policy["MaximumRetryCount"] else ""
        option = f"--restart={policy['Name'] or 'no'}{retries}"
        docker.run(app.system, "update", option, container)  # it may be gone
    app.system.files.remove(app.directory / _POLICIES)


def missing_mounts(system: System) -> list[str]:
    """Return the mounts that applications wait for."""
    revisions = filter(None, (app.current() for app in store.all_apps(system)))
    return [point for revision in revisions for point in mounts.missing(system, revision)]


def wait_for_mounts(system: System) -> None:
    """Wait while systemd is still trying to mount something that an application needs."""
    deadline = system.monotonic() + _MOUNT_SECONDS
    while (points := missing_mounts(system)) and system.monotonic() < deadline:
        units = system.output("systemd-escape", "--path", "--suffix=mount", *points).split()
        patterns = (unit.replace("\\", "?") for unit in units)
        if not system.output("systemctl", "list-jobs", "--no-legend", *patterns).strip():
            return
        system.sleep(1)
