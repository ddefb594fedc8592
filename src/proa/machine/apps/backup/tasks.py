"""What a machine can be asked to do with backups. Only for a restore, the caller has the lock."""

from __future__ import annotations

from dataclasses import replace

from proa.machine.apps.backup import access, catalog, drill, record, restore, save
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.store import App
from proa.wire.app_backups import Reason
from proa.wire.apps import Action, Outcome, Task


def perform(app: App, task: Task, reporter: Reporter) -> Outcome:
    """Do one of the tasks about backups."""
    if task.action is Action.RESTORE:
        return restore.restore(app, task, reporter)
    number = app.state().current
    outcome = Outcome(name=app.name, revision=number, previous=number)
    if task.action is Action.BACKUP:
        _check_backups_are_on(app)
        return replace(outcome, snapshot=save.back_up(app, Reason.MANUAL, reporter))
    if task.action is Action.DRILL:
        _check_backups_are_on(app)
        backup, passed = drill.run(app, reporter)
        return replace(outcome, snapshot=backup, data_note=passed.describe())
    for_writing = task.action is Action.OPEN_BACKUPS
    repository = access.connect(app, task, reporter, for_writing=for_writing)
    outcome = replace(outcome, repository=repository.url, keys=app.keys())
    if for_writing:
        return outcome
    backups = catalog.backups(catalog.read(repository))
    return replace(outcome, snapshots=tuple(snapshot.view() for snapshot in backups))


def _check_backups_are_on(app: App) -> None:
    if app.current() is None:
        raise AppError(f"{app.name} does not run on this machine")
    if not record.read(app).repository:
        raise AppError("its backups are off", hint="deploy it with --backup REPOSITORY")
