"""What a machine can be asked to do with backups. The caller has the lock."""

from __future__ import annotations

from dataclasses import replace

from proa.machine.apps.backup import access, record, restore, save, snapshots
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.store import App
from proa.wire.app_backups import Reason
from proa.wire.apps import Action, Outcome, Task


def perform(app: App, task: Task, reporter: Reporter) -> Outcome:
    """Do one of the four tasks about backups."""
    if task.action is Action.RESTORE:
        return restore.restore(app, task, reporter)
    number = app.state().current
    outcome = Outcome(name=app.name, revision=number, previous=number)
    if task.action is Action.BACKUP:
        return replace(outcome, snapshot=_back_up(app, reporter))
    for_writing = task.action is Action.OPEN_BACKUPS
    repository = access.connect(app, task, reporter, for_writing=for_writing)
    outcome = replace(outcome, repository=repository.url, keys=app.keys())
    if for_writing:
        return outcome
    found = snapshots.backups(snapshots.read(repository))
    return replace(outcome, snapshots=tuple(snapshot.view() for snapshot in found))


def _back_up(app: App, reporter: Reporter) -> str:
    current = app.current()
    if current is None:
        raise AppError(f"{app.name} does not run on this machine")
    if not record.read(app).repository:
        raise AppError("its backups are off", hint="deploy it with --backup REPOSITORY")
    return save.back_up(app, current, Reason.MANUAL, reporter)
