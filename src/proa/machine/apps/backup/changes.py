"""What a deployment or a rollback does about backups. The caller has the lock."""

from __future__ import annotations

from proa.machine.apps.backup import access, places, record, save
from proa.machine.apps.errors import FAILURES, AppError, Reporter, Unavailable
from proa.machine.apps.store import App, Revision
from proa.wire.app_backups import Reason

TIMER = "proa-apps-backup.timer"


def follow_setting(app: App, revision: Revision, reporter: Reporter) -> None:
    """Turn backups on or off, as the settings of a new revision say."""
    old = record.read(app)
    current = app.current()
    url = revision.settings.backup
    # After a rollback to a revision from before the setting, its absence does not mean "off".
    if "backup" not in revision.x_proa and not (current and current.settings.backup):
        url = old.repository
    if url != old.repository:
        record.change(app, repository=url, success=0, nightly=0, problem="", snapshots={})
    if not url:
        if old.repository:
            reporter.note(f"backups are off; those in {old.repository} stay")
        return
    if url != old.repository or current is None:
        record.change(app, since=app.system.now())
        app.system.run(["systemctl", "start", "--no-block", TIMER], 60)
    _, skipped = places.find(app, revision, ())
    is_news = (
        current is None or url != old.repository or skipped != places.find(app, current, ())[1]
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


def before_change(app: App, revision: Revision, reporter: Reporter, *, skip: bool) -> None:
    """Back up the data that a switch to ``revision`` could change.

    If that fails, a new revision is refused. A rollback goes on, because it may be urgent.
    """
    check_not_restoring(app)
    url = record.read(app).repository
    if skip or not url or not access.is_known(app, url):
        return
    current = app.current()
    if current is None:  # a removed application has left its volumes
        found, _ = places.find(app, revision, ())
        save.check_location(url, found)
        if not record.read(app).success or not any(place.has_data() for place in found):
            return
    is_rollback = bool(revision.verdict)
    try:
        reason = Reason.ROLLBACK if is_rollback else Reason.DEPLOYMENT
        save.back_up(app, current or revision, reason, reporter)
    except FAILURES as error:
        problem = f"the backup has failed: {record.read(app).problem}"
        if is_rollback:
            reporter.note(problem)
            return
        advice = f"{error.hint}\n" if isinstance(error, AppError) and error.hint else ""
        output = "\n".join(error.output) if isinstance(error, AppError) else str(error)
        hint = f"{advice}to deploy without a backup, add --skip-backup"
        raise Unavailable(problem, hint=hint, output=output) from None
