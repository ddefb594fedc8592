"""Make the backups and drills that are due, finish interrupted restores, and delete old backups.

A timer runs this every hour, so it also makes up for a missed night, and retries after a failure.
"""

from __future__ import annotations

from collections.abc import Callable

from proa.machine.apps import lock, store, trial
from proa.machine.apps.backup import access, catalog, changes, drill, record, restic, restore, save
from proa.machine.apps.backup.restic import ResticError, Status
from proa.machine.apps.data import boot
from proa.machine.apps.errors import FAILURES, Reporter
from proa.machine.apps.store import App
from proa.machine.system.machine import System
from proa.wire.app_backups import Reason

_RETENTION = ("--keep-within=7d", "--keep-weekly=5", "--keep-monthly=12")


def run(system: System, reporter: Reporter, *, only_snapshots: bool = False) -> bool:
    """Look after all applications, even if one fails. Return whether anything has changed."""
    apps = store.all_apps(system)
    before = list(map(record.read, apps))
    steps: list[tuple[str, Callable[[App, Reporter], None]]] = [("backup", changes.send_snapshots)]
    if not only_snapshots:  # no backup waits for the drill of another application
        steps = [("restore", _finish_restore), *steps, ("backup", _back_up), ("drill", _drill)]
    for command, step in steps:
        for app in apps:
            if boot.must_not_run(app):  # its backups would hide those with the present data
                continue
            try:
                step(app, reporter)
            except FAILURES as error:
                more = f"`proactl apps {command} {app.name}` shows more"
                reporter.note(f"{app.name}: {error}; {more}")
    return list(map(record.read, apps)) != before


def _finish_restore(app: App, reporter: Reporter) -> None:
    if not record.unfinished_restore(app):
        return
    holder = lock.Holder(title=f"the restore of {app.name}", app=app.name)
    with lock.exclusive(app.system, holder, reporter):
        trial.recover(app.system, reporter)
        if record.unfinished_restore(app):
            problem = restore.finish(app, reporter)
            reporter.note(f"{app.name}: {problem or 'the restore has finished'}")


def _back_up(app: App, reporter: Reporter) -> None:
    if not app.state().current or not record.is_due(record.read(app), app.system.now()):
        return
    try:
        backup = save.back_up(app, Reason.NIGHTLY, reporter)
    except ResticError as error:
        if error.status == Status.FULL:
            _make_room(app, reporter)
        raise
    reporter.note(f"{app.name}: made the backup {backup}")
    clean(app)


def _make_room(app: App, reporter: Reporter) -> None:
    """Free what the failed attempt has left in a full repository, and what is too old."""
    try:
        repository = access.stored(app, record.read(app).repository)
        # Without repacking, this needs almost no space.
        repository.write("prune", "--max-repack-size=0", failure="the repository cannot be pruned")
        clean(app)
    except ResticError as error:
        reporter.note(f"{app.name}: old backups cannot be deleted: {error}")


def _drill(app: App, reporter: Reporter) -> None:
    drill.clean_up(app)
    if app.state().current and record.is_drill_due(record.read(app), app.system.now()):
        _, passed = drill.run(app, reporter)
        reporter.note(f"{app.name}: {passed.describe()}")


def clean(app: App) -> None:
    """Delete this machine's old backups of an application, and free their space."""
    repository = access.stored(app, record.read(app).repository)
    machine_id = restic.machine_id(app.system)
    failure = "old backups cannot be deleted"
    before = catalog.read(repository)
    if doubtful := catalog.superseded(before, machine_id):  # or they could displace good ones
        repository.write("forget", *doubtful, failure=failure)
    own = catalog.options(app.name, catalog.MAIN, {"machine-id": machine_id})
    repository.write("forget", *own, "--group-by=host", *_RETENTION, failure=failure)
    left = catalog.read(repository)
    if unused := catalog.unused_parts(left, machine_id, app.system.now()):
        repository.write("forget", *unused, failure=failure)
    kept = {snapshot.id for snapshot in left}
    if unused or any(snapshot.id not in kept for snapshot in before):
        repository.write("prune", failure=failure)
