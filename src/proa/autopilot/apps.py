"""Give the test machine the owner's applications, without the settings that reach production."""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from proa.autopilot import copies
from proa.deploy import bundle, deployment, project
from proa.deploy.bundle import Bundle
from proa.deploy.project import Project
from proa.progress import ignore
from proa.testbed.isolation import Isolation
from proa.testbed.trial import TrialMachine
from proa.wire import app_settings
from proa.wire.app_settings import NO_AUTHORITY, Settings
from proa.wire.apps import Task, summary
from proa.wire.errors import ErrorKind, UserError

if TYPE_CHECKING:
    from proa.autopilot.settings import AppSettings, MachineSettings


NETWORK_HINT = "`network = true` below [test] lets it reach other hosts, including production"

# All other keys of x-proa are switched off, including those that are added later.
# A copy runs no scheduled job. Without its schedule, it would start one as a service.
# The test machine is in no fleet, so a shared port connects only the copies.
_HARMLESS_KEYS = ("domain", "check", "beside", "timeout", "job_timeout", "schedule", "share")


def check(apps: Sequence[AppSettings]) -> None:
    """Raise :class:`UserError` if an application cannot be read."""
    names = []
    for app in apps:
        app_project = _load(app)
        app_settings.read(options(app, app_project))
        if app_project.name in names:
            message = f"test.apps has two applications with the name {app_project.name}"
            raise UserError(message, hint="Give one of them a name.", kind=ErrorKind.USAGE)
        names.append(app_project.name)


def options(app: AppSettings, app_project: Project) -> dict[str, Any]:
    """Return the settings that override ``x-proa`` on the test machine."""
    own = {"domain": app.domain, "check": app.check, "timeout": app.timeout}
    return harmless_options({key: value for key, value in own.items() if value}, app_project)


def harmless_options(settings: Mapping[str, Any], app_project: Project) -> dict[str, Any]:
    """Return these settings, with everything switched off that would reach production."""
    setting_names = {field.name for field in dataclasses.fields(Settings)}
    # An older release would reject a key that it does not know, so not all are named.
    present = setting_names.intersection([*app_project.x_proa, *settings, "backup", "auto_update"])
    switched_off = sorted(present.difference(_HARMLESS_KEYS))
    return {**settings, **dict.fromkeys(switched_off, ""), "acme_directory": NO_AUTHORITY}


def task_for_copy(app_project: Project, packed: Bundle, settings: Mapping[str, Any]) -> Task:
    """Return the task that deploys a fleet's application to the test machine."""
    return deployment.task_for(app_project, packed, harmless_options(settings, app_project))


def fingerprint(app: AppSettings) -> str:
    """Return a hash of what the test machine gets, without the data in writable mounts."""
    app_project = _load(app)
    with tempfile.TemporaryDirectory(prefix="proa-") as directory:
        packed = bundle.pack(bundle.without_data(app_project), Path(directory, "files"), ignore)
    return bundle.source_hash(app_project, packed, options(app, app_project))


def isolation(test: MachineSettings) -> Isolation:
    """Return what is kept from reaching other hosts while ``test.apps`` run."""
    if test.network:
        return Isolation.OFF
    return Isolation.APPLICATIONS if test.config else Isolation.MACHINE


def deploy_all(
    machine: TrialMachine, test: MachineSettings, version: str, *, is_base: bool
) -> list[str]:
    """Deploy the applications before an update. Return a note about what was or was not deployed.

    Raises :class:`UserError` if the test would be worthless. No package is to blame for that.
    """
    if not test.apps:
        return []
    if not machine.image().has_apps:
        if not is_base:
            return [f"{version} is too old for applications"]
        raise UserError(
            f"cannot deploy test.apps: {version} is too old for applications",
            hint="Remove test.apps until the autopilot has shipped one release.",
        )
    with tempfile.TemporaryDirectory(prefix="proa-") as directory:
        originals = [_pack(app, Path(directory)) for app in test.apps]
        results = copies.deploy_all(machine, originals, isolation(test))
    notes = []
    for result in results:
        outcome = result.outcome
        if outcome.is_good:
            notes.append(result.note)
        elif result.needs_network:  # up to 0.3.0, it had the network, so this must not stop fixes
            notes.append(f"warning: {result.note} ({NETWORK_HINT})")
        elif outcome.verdict is not None and not is_base:
            notes.append(f"already broken: {summary(outcome)}")
        else:
            raise UserError(
                f"cannot deploy {outcome.name} to the test machine before the update, "
                f"on {version}: {outcome.reason}",
                hint=outcome.hint or "No package is blamed. The next run tries again.",
            )
    return notes


def _pack(app: AppSettings, directory: Path) -> tuple[Task, Bundle]:
    app_project = _load(app)
    packed = bundle.pack(app_project, directory / app_project.name, ignore)
    return deployment.task_for(app_project, packed, options(app, app_project)), packed


def _load(app: AppSettings) -> Project:
    return project.load([app.file, *app.overrides], name=app.name, profiles=app.profiles)
