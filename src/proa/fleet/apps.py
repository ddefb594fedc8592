"""Remember a fleet's applications, and give the autopilot copies to test updates with."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from proa import paths
from proa.autopilot import deployed
from proa.autopilot.apps import harmless_options
from proa.deploy import bundle, project, rolling
from proa.deploy.project import Project
from proa.fleet.directory import Fleet, FleetApp
from proa.fleet.first_machine import builder, signing
from proa.progress import Report, ignore
from proa.ssh import transfer
from proa.ssh.connection import Remote
from proa.wire.apps import dump_task

_COPIES = f"{builder.HOME}/home/{deployed.DIRECTORY}"


def record(
    fleet: Fleet, found: Project, machines: Sequence[str], settings: Mapping[str, Any]
) -> None:
    """Remember a deployment that has succeeded."""
    with fleet.changing():
        earlier = fleet.apps[found.name].settings if found.name in fleet.apps else {}
        earlier = {key: earlier[key] for key in earlier if key not in found.x_proa}
        fleet.apps[found.name] = FleetApp(
            files=[os.path.relpath(file, fleet.directory) for file in found.files],
            machines=list(machines),
            profiles=list(filter(None, found.variables.get("COMPOSE_PROFILES", "").split(","))),
            env_files=[os.path.relpath(file, fleet.directory) for file in found.env_files],
            variables=sorted(found.variables),
            # The machines remember where backups go, together with the login.
            settings=earlier | {key: settings[key] for key in settings if key != "backup"},
        )
    _last_sent(fleet, found.name).write_text(_fingerprint(fleet, found))


def load(fleet: Fleet, name: str) -> Project:
    """Read an application's files as they are now."""
    app = fleet.apps[name]
    return project.load(
        [fleet.directory / file for file in app.files],
        name=name,
        profiles=app.profiles,
        env_files=[fleet.directory / file for file in app.env_files],
    )


def is_from_here(fleet: Fleet, name: str) -> bool:
    """Return whether this computer has deployed an application. Others may lack its secrets."""
    return paths.exists(_last_sent(fleet, name))


def has_changed(fleet: Fleet, found: Project) -> bool:
    return _last_sent(fleet, found.name).read_text() != _fingerprint(fleet, found)


def send_copy(fleet: Fleet, first: Remote, found: Project, note: Report) -> None:
    """Give the autopilot a copy of an application, unless that would be dangerous."""
    app = fleet.apps[found.name]
    target = f"{_COPIES}/{found.name}"
    mark = f"{_fingerprint(fleet, found)} {fleet.signing}".strip()
    if transfer.has(first, target, mark):
        return
    if reason := why_untested(fleet, found):
        note(f"updates are not tested with a copy of {found.name}: {reason}")
        transfer.send(first, target, {}, mark, ignore)
        return
    with tempfile.TemporaryDirectory(prefix="proa-") as directory:
        packed = bundle.pack(found, Path(directory, deployed.FILES), ignore)
        slow = app.settings | {"timeout": "15m"}  # most servers must emulate the test machine
        task = rolling.task_for(found, packed, harmless_options(slow, found))
        files: transfer.Files = {deployed.FILES: packed.archive, deployed.TASK: dump_task(task)}
        transfer.send(first, target, files, mark, ignore)


def why_untested(fleet: Fleet, found: Project) -> str:
    """Return why the autopilot gets no copy of an application, or ""."""
    if found.uses_host:
        return "its containers cannot be kept from reaching other hosts"
    if fleet.first not in fleet.apps[found.name].machines and fleet.signing != signing.AUTOMATIC:
        return f"its secrets stay away from {fleet.first}"
    return ""


def remove_copy(first: Remote, name: str) -> None:
    first.run(f"rm -rf {_COPIES}/{name}")


def _last_sent(fleet: Fleet, name: str) -> Path:
    return fleet.private / f"{name}.sent"  # a hash of passwords does not belong in git


def _fingerprint(fleet: Fleet, found: Project) -> str:
    app = fleet.apps[found.name]
    return bundle.fingerprint(found, (app.machines, app.settings))
