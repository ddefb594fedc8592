"""What a deployment or a rollback does about backups."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from proa.machine.apps.backup import access, record, save
from proa.machine.apps.data import data_paths, snapshots
from proa.machine.apps.data.snapshots import Snapshot
from proa.machine.apps.errors import FAILURES, AppError, Cancelled, Reporter, Unavailable
from proa.machine.apps.store import App, Revision
from proa.wire.app_backups import Reason

TIMER = "proa-apps-backup.timer"
_UPLOAD = "proa-apps-upload.service"


def follow_setting(app: App, revision: Revision, reporter: Reporter) -> None:
    """Turn backups on or off, as the settings of a new revision say."""
    old = record.read(app)
    current = app.current()
    url = revision.settings.backup
    # After a rollback to a revision from before the setting, its absence does not mean "off".
    if "backup" not in revision.x_proa and not (current and current.settings.backup):
        url = old.repository
    paths, skipped = data_paths.find(app, revision, ())
    save.check_location(url, paths)
    if url != old.repository:
        record.change(app, repository=url, success=0, nightly=0, problem="", snapshots={})
        record.change(app, drill=None, drill_began=0, drill_problem="")
    if not url:
        if old.repository:
            reporter.note(f"backups are off; those in {old.repository} stay")
        return
    if url != old.repository or current is None:
        record.change(app, since=app.system.now())
        app.system.run(["systemctl", "start", "--no-block", TIMER], 60)
    is_news = (
        current is None or url != old.repository or skipped != data_paths.find(app, current, ())[1]
    )
    if skipped and is_news:
        reporter.note(f"backups leave out {', '.join(skipped)}")
    if not access.is_known(app, url):
        record.change(app, problem="it has no password yet")
        reporter.note(f"backups begin when you run `proa apps backup {app.name}` on your computer")


def check_not_restoring(app: App) -> None:
    """Raise :class:`Unavailable` if a revision would start with half of its data."""
    if record.unfinished_restore(app):
        hint = f"run `proa apps restore {app.name}` again, or remove the application"
        raise Unavailable("a restore has not finished", hint=hint)


def _has_repository(app: App) -> bool:
    url = record.read(app).repository
    return bool(url) and access.is_known(app, url)


def instead_of_snapshot(app: App, revision: Revision, reporter: Reporter) -> None:
    """Back up the data before a new revision, because the machine cannot keep all of it.

    If that fails, the revision is refused. A rollback does not wait, because it may be urgent.
    The caller has the lock.
    """
    if revision.verdict or not _has_repository(app):
        return
    current = app.current()
    paths, _ = data_paths.find(app, current or revision, ())
    # A removed application may have left its volumes.
    if not any(data_path.has_data() for data_path in paths) or not (
        current or record.read(app).success
    ):
        return
    try:
        lock = contextlib.nullcontext
        save.back_up_revision(app, current or revision, Reason.DEPLOYMENT, reporter, lock)
    except Cancelled:
        raise
    except FAILURES as error:
        problem = f"the backup has failed: {record.read(app).problem}"
        advice = f"{error.hint}\n" if isinstance(error, AppError) and error.hint else ""
        output = "\n".join(error.output) if isinstance(error, AppError) else str(error)
        hint = f"{advice}to deploy without a backup, add --skip-backup"
        raise Unavailable(problem, hint=hint, output=output) from None


def send_later(app: App, snapshot: Snapshot) -> None:
    """Let the snapshot of a change become a backup, without waiting for the repository."""
    is_usable = snapshot.revision and not snapshot.left_out and snapshot.reason != Reason.FAILURE
    if is_usable and _has_repository(app):
        snapshots.save(app, replace(snapshot, needs_backup=True))
        # If that service is busy, its next run sends this snapshot.
        app.system.run(["systemctl", "start", "--no-block", _UPLOAD], 60)


def send_snapshots(app: App, reporter: Reporter) -> None:
    """Back up the snapshots that wait for it. The caller has no lock."""
    for snapshot in snapshots.read_all(app):
        if snapshot.needs_backup and _has_repository(app):
            save.send_snapshot(app, snapshot, reporter)


def send_now(app: App, reporter: Reporter) -> None:
    """Do the same for an owner who waits, unless the repository is known to fail."""
    try:
        if not record.read(app).problem:
            send_snapshots(app, reporter)
    except FAILURES:
        reporter.note(f"the backup has failed: {record.read(app).problem}")
