"""An application of a fleet, as its directory and this computer record it.

Each person's private directory has two files for it. ``APP.sent`` shows that this computer has
deployed it before, and so has its secrets. ``APP.attempts`` has the hashes that it has sent
since its last good deployment. A machine may have completed one of them after Ctrl-C.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from proa import paths
from proa.deploy import deployment, project
from proa.deploy.deployment import DeployOptions, Upload
from proa.deploy.project import Project
from proa.fleet.directory import Fleet, FleetApp
from proa.fleet.model import DesiredApp
from proa.progress import Report
from proa.wire import app_settings


@dataclass(frozen=True)
class PackedApp:
    """What is sent to the machines, and the entry that the directory has afterwards."""

    entry: FleetApp
    upload: Upload

    def after(self, revision: int) -> PackedApp:
        """Return it with a higher number than a revision that other machines may have."""
        task = replace(self.upload.task, revision=max(self.upload.task.revision, revision + 1))
        return replace(self, upload=replace(self.upload, task=task))


def load(fleet: Fleet, name: str) -> Project:
    """Read an application's files as they are now."""
    entry = fleet.apps[name]
    return project.load(
        [fleet.directory / file for file in entry.files],
        name=name,
        profiles=entry.profiles,
        env_files=[fleet.directory / file for file in entry.env_files],
    )


def pack(
    fleet: Fleet,
    app: Project,
    machines: Sequence[str],
    options: DeployOptions,
    work: Path,
    note: Report,
) -> PackedApp:
    """Pack a project with the settings of its last deployment, and the new ones of ``options``."""
    earlier = fleet.apps[app.name].settings if app.name in fleet.apps else {}
    settings = deployment.lasting(earlier, app) | dict(options.settings)
    app_settings.read(settings)  # the owner may have edited the file
    upload = deployment.pack(app, replace(options, settings=settings), work, note)
    entry = FleetApp(
        files=[os.path.relpath(file, fleet.directory) for file in app.files],
        machines=list(machines),
        profiles=list(filter(None, app.variables.get("COMPOSE_PROFILES", "").split(","))),
        env_files=[os.path.relpath(file, fleet.directory) for file in app.env_files],
        variables=sorted(app.variables),
        settings={key: value for key, value in settings.items() if key != "backup"},
    )
    return PackedApp(entry, upload).after(fleet.revisions.get(app.name, 0))


def desired(fleet: Fleet, app: PackedApp) -> DesiredApp:
    """Return what a plan must know about an application."""
    name = app.upload.task.name
    attempts = fleet.private / f"{name}.attempts"
    return DesiredApp(
        name=name,
        machines=tuple(app.entry.machines),
        source_hash=app.upload.task.source_hash,
        known_revision=fleet.revisions.get(name, 0),
        attempted=tuple(attempts.read_text().split()) if paths.exists(attempts) else (),
        user=app.upload.task.user,
    )


def is_from_here(fleet: Fleet, name: str) -> bool:
    """Return whether this computer has deployed an application."""
    return paths.exists(fleet.private / f"{name}.sent")


def note_attempt(fleet: Fleet, app: PackedApp) -> None:
    """Note that this computer is about to send an application."""
    fleet.private.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (fleet.private / f"{app.upload.task.name}.attempts").open("a") as attempts:
        print(app.upload.task.source_hash, file=attempts)


def record(fleet: Fleet, app: PackedApp, revision: int) -> None:
    """Record a deployment that has succeeded."""
    name = app.upload.task.name
    with fleet.changing():
        fleet.apps[name] = app.entry
    record_revision(fleet, name, revision)
    (fleet.private / f"{name}.sent").write_text("")
    (fleet.private / f"{name}.attempts").unlink(missing_ok=True)


def record_revision(fleet: Fleet, name: str, revision: int) -> None:
    """Record that the directory has the changes of a revision."""
    with fleet.changing():
        fleet.revisions[name] = max(revision, fleet.revisions.get(name, 0))
