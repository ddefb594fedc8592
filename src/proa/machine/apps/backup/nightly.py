"""Make the backups that are due, finish interrupted restores, and delete old backups.

A timer runs this every hour, so it also makes up for a missed night, and retries after a failure.
"""

from __future__ import annotations

from proa.machine.apps import store, trial
from proa.machine.apps.backup import access, record, restic, restore, save, snapshots
from proa.machine.apps.errors import FAILURES, Reporter
from proa.machine.apps.store import App
from proa.machine.system.machine import System
from proa.wire.app_backups import Reason

_RETENTION = ("--keep-within=7d", "--keep-weekly=5", "--keep-monthly=12")


def run(system: System, reporter: Reporter) -> bool:
    """Look after all applications, even if one fails. Return whether anything has changed."""
    has_changed = False
    for app in store.all_apps(system):
        before = record.read(app)
        try:
            if record.unfinished_restore(app):
                _finish_restore(app, reporter)
            elif record.is_due(before, system.now()) and _back_up(app, reporter):
                clean(app)
        except FAILURES as error:
            reporter.note(f"{app.name}: {error}; `proactl apps backup {app.name}` shows more")
        has_changed |= record.read(app) != before
    return has_changed


def _finish_restore(app: App, reporter: Reporter) -> None:
    with store.exclusive(app.system, reporter.progress):
        trial.recover(app.system, reporter)
        if record.unfinished_restore(app):
            problem = restore.finish(app, reporter)
            reporter.note(f"{app.name}: {problem or 'the restore has finished'}")


def _back_up(app: App, reporter: Reporter) -> bool:
    """Make a backup, unless the application has none to make any more."""
    # Deployments wait for it. A system update does not, and the backup is repeated after it.
    with store.exclusive(app.system, reporter.progress, is_change=False):
        current = app.current()
        if current is None or app.state().trial or not record.read(app).repository:
            return False
        snapshot = save.back_up(app, current, Reason.NIGHTLY, reporter)
    reporter.note(f"{app.name}: made the backup {snapshot}")
    return True


def clean(app: App) -> None:
    """Delete this machine's old backups of an application, and free their space."""
    repository = access.stored(app, record.read(app).repository)
    machine_id = restic.machine_id(app.system)
    failure = "old backups cannot be deleted"
    before = snapshots.read(repository)
    own = snapshots.options(app.name, snapshots.MAIN, {"machine-id": machine_id})
    repository.write("forget", *own, "--group-by=host", *_RETENTION, failure=failure)
    left = snapshots.read(repository)
    if unused := snapshots.unused_parts(left, machine_id, app.system.now()):
        repository.write("forget", *unused, failure=failure)
    kept = {snapshot.id for snapshot in left}
    if unused or any(snapshot.id not in kept for snapshot in before):
        repository.write("prune", failure=failure)
