"""Follow the applications of a machine from one report to the next, and log what has changed.

What a report leaves unknown keeps its last known problem. That is written into the stored report,
so everything that reads it agrees.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime

from sqlalchemy import Connection

from proa.server.model import Machine, Trust, stamp
from proa.server.store import activity, health_reports
from proa.server.store import apps as stored_apps
from proa.server.store.health_reports import NewReport
from proa.wire import health_report, words
from proa.wire.app_report import AppHealth, ReportedApp
from proa.wire.health_report import HealthReport

SILENT = "the machine does not report"
"""The cause of an outage on a missing machine."""
SHUT_DOWN = "the machine is shut down"

_UNSETTLED = (AppHealth.UNKNOWN, AppHealth.CHANGING, AppHealth.STARTING)
_MAX_OMITTED = 200


def save(
    db: Connection,
    reports: Mapping[str, NewReport],
    returned: Collection[tuple[Machine, Machine]],
    now: datetime,
) -> None:
    """Store new reports, given by machine ID.

    ``returned`` has each machine that was missing until now, as it was and as it is.
    """
    back = {after.machine_id: after for _, after in returned}
    were_off = {before.machine_id for before, _ in returned if before.off}
    stored = health_reports.among(db, {*reports, *back})
    saved = dict(reports)
    lines = []
    for key in sorted({*reports, *(back.keys() & stored.keys())}):
        last = stored.get(key)
        before = last.apps if last else ()
        if key in were_off:
            before = tuple(_after_shutdown(db, app) for app in before)
        elif key in back:
            before = _silenced(before)
        if key in reports:
            report = reports[key].loaded
        elif last and not back[key].health_digest:  # it has rebooted, and knows nothing yet
            report = replace(last, apps=before)
            saved[key] = NewReport(health_report.dump_with_all_apps(report), report)
        else:
            report = last
        if report is None:
            continue
        after = with_last_known(before, report)
        if key in reports and after != report.apps:
            report = replace(report, apps=after)
            saved[key] = NewReport(health_report.dump_with_all_apps(report), report)
        is_complete = last is not None and not last.omitted_apps and not report.omitted_apps
        lines += [(key, line) for line in changes(before, after, is_complete=is_complete)]
    health_reports.save(db, saved, stamp(now))
    activity.add_reports(db, lines, now, activity.APP)


def _after_shutdown(db: Connection, app: ReportedApp) -> ReportedApp:
    """Return an application on a machine that is on again. It was down unless it ran elsewhere."""
    buckets = stored_apps.buckets(db, app.name)
    running = sum(number for bucket, number in buckets.items() if not bucket.is_off)
    if running > 1 or app.health is AppHealth.MOVED:
        return app
    return replace(app, health=AppHealth.UNHEALTHY, problem=SHUT_DOWN)


def log_silence(db: Connection, vanished: Collection[Machine], now: datetime) -> None:
    """Log the outages on machines that have just gone missing."""
    ids = [machine.machine_id for machine in vanished if machine.trust is not Trust.PENDING]
    lines = [
        (key, line)
        for key, report in health_reports.among(db, ids).items()
        for line in changes(report.apps, _silenced(report.apps))
    ]
    activity.add_reports(db, lines, now, activity.APP)


# --- Decisions ----------------------------------------------------------------------------------


def with_last_known(before: Sequence[ReportedApp], report: HealthReport) -> tuple[ReportedApp, ...]:
    """Return the applications of a report by name, with the problems that it does not rule out."""
    absent = {app.name: app for app in before}
    apps = [_carried(absent.pop(app.name, None), app) for app in report.apps]
    # A machine leaves out calm applications first. Otherwise, any problem may not have fitted.
    if not any(app.is_calm for app in report.apps):
        troubled = [app for app in absent.values() if app.is_down or app.warnings]
        troubled.sort(key=lambda app: not app.is_down)
        for app in troubled[: min(report.omitted_apps, _MAX_OMITTED)]:
            apps.append(_carried(app, replace(app, health=AppHealth.UNKNOWN, problem="")))
    return tuple(sorted(apps, key=lambda app: app.name))


def _carried(before: ReportedApp | None, app: ReportedApp) -> ReportedApp:
    if before is None or app.health not in _UNSETTLED:
        return app
    if app.health is not AppHealth.STARTING:
        by_kind = {warning.kind: warning for warning in (*before.warnings, *app.warnings)}
        app = replace(app, warnings=tuple(by_kind.values()))
    return replace(app, health=before.health, problem=before.problem) if before.is_down else app


def _silenced(apps: Sequence[ReportedApp]) -> tuple[ReportedApp, ...]:
    return tuple(
        app
        if app.health is AppHealth.MOVED
        else replace(app, health=AppHealth.UNHEALTHY, problem=SILENT)
        for app in apps
    )


def changes(
    before: Sequence[ReportedApp], after: Sequence[ReportedApp], *, is_complete: bool = True
) -> Iterator[str]:
    """Yield the lines for the history. Only complete lists show what was added or removed."""
    earlier = {app.name: app for app in before}
    for app in after:
        is_comparable = is_complete or app.name in earlier
        old = earlier.pop(app.name, ReportedApp(name=app.name, health=AppHealth.UNKNOWN))
        for event in app.events:
            if event not in old.events:
                at = words.time(stamp(datetime.fromtimestamp(event.time, UTC)))
                yield f"{app.name}: {event.text} ({at})"
        if app.revision not in (old.revision, 0) and is_comparable:
            verb = "was deployed as" if app.revision > old.revision else "has returned to"
            yield f"{app.name} {verb} revision {app.revision}"
        if app.health is AppHealth.MOVED:
            if old.problem != app.problem:
                yield f"{app.name} has left: {app.problem}"
        elif app.is_down and not (old.is_down and old.problem == app.problem):
            yield f"{app.name} is down: {app.problem}".removesuffix(": ")
        elif old.is_down and not app.is_down:
            yield f"{app.name} works again"
    if is_complete:
        yield from (f"{name} was removed" for name in earlier)
