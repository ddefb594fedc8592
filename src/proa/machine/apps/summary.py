"""Summarize the applications for the update server and for `proactl status`.

Their health comes from the machine's condition, so Docker is not asked again. No sentence has a
secret, the output of an application, or a number that changes with time.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection

from proa.machine.apps import (
    causes,
    declared_state,
    departure,
    health_keys,
    incidents,
    model,
    standby,
    store,
    updates,
)
from proa.machine.apps.backup import record
from proa.machine.apps.data import data_paths, mounts
from proa.machine.apps.move import record as moves
from proa.machine.apps.schedule import record as schedule
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import certificates, liveness
from proa.machine.system import disk_alarm, docker
from proa.machine.system.machine import System
from proa.wire.app_report import AppEvent, AppHealth, AppWarning, ReportedApp, WarningKind
from proa.wire.errors import UserError
from proa.wire.findings import Cause, Condition, Finding, State
from proa.wire.health import Verdict

_UNREADABLE = (OSError, ValueError, KeyError, TypeError, UserError)
_WARNINGS = {
    incidents.Kind.HUNG: WarningKind.HUNG,
    incidents.Kind.OUT_OF_MEMORY: WarningKind.OUT_OF_MEMORY,
}
_SEEN_BY_SERVER = (incidents.Kind.DOWN, incidents.Kind.UP, incidents.Kind.ROLLED_BACK)
_CAUSE_SECONDS = 300
"""A kill for lack of memory explains an outage that is noticed within this time."""


def gather(system: System, now: Condition, problems: Collection[str]) -> tuple[ReportedApp, ...]:
    """Return the applications. Other parts than ``problems`` that are down may be starting."""
    summaries = []
    is_proxy_silent = functools.cache(lambda: liveness.is_silent(system))  # it may take seconds
    for app in store.all_apps(system):
        try:
            summary = _summarize(app, now, problems, is_proxy_silent)
        except _UNREADABLE:  # a damaged file must not keep the machine from updating
            problem = "its files on the machine cannot be read"
            summary = ReportedApp(name=app.name, health=AppHealth.UNKNOWN, problem=problem)
        if summary is not None:
            summaries.append(summary)
    return tuple(summaries)


def report_soon(system: System) -> None:
    """Let the update server know about a change within seconds. This does not wait for it."""
    system.run(["systemctl", "start", "--no-block", "proa-update-soon.service"], 60)


def _summarize(
    app: App, now: Condition, problems: Collection[str], is_proxy_silent: Callable[[], bool]
) -> ReportedApp | None:
    """Return None for an application that was removed."""
    if moves.awaited_source(app):
        return ReportedApp(name=app.name, health=AppHealth.CHANGING)
    if left := departure.read(app):
        warnings = (AppWarning(WarningKind.RAN_TWICE, left.warning()),) * left.has_later_writes
        return ReportedApp(
            name=app.name, health=AppHealth.MOVED, problem=left.describe(), warnings=warnings
        )
    current = app.current()
    backup = record.status(app)
    if problem := standby.reason(app):
        health = AppHealth.STARTING if standby.is_brief(app.system) else AppHealth.UNHEALTHY
    elif app.state().trial and (current is None or app.name in health_keys.busy(app.system)):
        health = AppHealth.CHANGING
    elif current is not None and (problem := mounts.problem(app.system, current)):
        health = AppHealth.UNHEALTHY
    elif current is not None:
        app.note_finished(
            (service, finding.state is State.FINISHED)
            for service in current.services
            for finding in health_keys.of_service(now, app.name, service).values()
            if finding.cause is not Cause.NOT_STARTED  # the boot has recorded how that has ended
        )
        health, problem = assess(app.name, current, now, problems, app.finished())
        if health is AppHealth.UNHEALTHY:
            problem = _cause(app, current, now, problem, is_proxy_silent)
    elif backup is not None:  # a restore has not finished
        health = AppHealth.FAILED
        problem = backup.problem
    elif declared_state.problem(app):
        health = AppHealth.WAITING if declared_state.is_waiting(app) else AppHealth.FAILED
    elif app.revisions() and not declared_state.is_stopped(app):
        health = AppHealth.FAILED
        problem = "no revision runs"
    else:
        return None
    return ReportedApp(
        name=app.name,
        revision=current.number if current else 0,
        health=health,
        problem=problem,
        urls=tuple(route.url for route in current.routes) if current else (),
        backed_up=int(backup.last_success) if backup else 0,
        warnings=(*_backup_warnings(app, backup), *_warnings(app, current, backup)),
        drill=backup.drill if backup else None,
        without_certificate=certificates.missing(app, current) if current else (),
        jobs=schedule.reported(app),
        lacks_backup=bool(current and not backup and data_paths.is_stateful(app, current)),
        events=_events(app),
        shares=current.settings.share if current else (),
    )


def _events(app: App) -> tuple[AppEvent, ...]:
    """Return the recent restarts, kills and failed deployments, for the server's history."""
    events = [
        AppEvent(int(incident.time), incident.text)
        for incident in incidents.read(app)
        if incident.kind not in _SEEN_BY_SERVER
    ]
    revision = app.revision(app.state().highest)
    if revision and revision.verdict not in ("", Verdict.GOOD):
        # Its reason may quote the application.
        text = f"the deployment of revision {revision.number} has failed"
        events.append(AppEvent(int(revision.time), text))
    now = app.system.now()
    recent = [event for event in events if abs(now - event.time) < incidents.CALM_SECONDS]
    return tuple(sorted(recent, key=lambda event: event.time))


def _cause(
    app: App, revision: Revision, now: Condition, symptom: str, is_proxy_silent: Callable[[], bool]
) -> str:
    system = app.system
    disk = disk_alarm.cause(system)
    if problem := causes.of_docker(now, has_process=docker.has_process(system)):
        return disk or problem
    known = incidents.read(app)
    began = next((record.time for record in incidents.outage(known)), system.now())
    seconds = system.now() - began + _CAUSE_SECONDS
    kill = incidents.latest(known, incidents.Kind.OUT_OF_MEMORY, system.now(), seconds)
    circumstances = causes.Circumstances(
        disk=disk,
        memory=kill.text if kill else "",
        is_proxy_silent=bool(revision.routes) and is_proxy_silent(),
    )
    return causes.explain(app.name, revision, now, symptom, circumstances)


def _backup_warnings(app: App, backup: record.BackupStatus | None) -> list[AppWarning]:
    if backup is None or not backup.problem or record.unfinished_restore(app):
        return []
    # A failure stays one when it lasts, or the webhook would announce its end.
    has_failed = bool(record.read(app).problem)
    kind = WarningKind.BACKUP_FAILED if has_failed else WarningKind.BACKUP_OVERDUE
    return [AppWarning(kind, backup.problem)]


def _warnings(
    app: App, current: Revision | None, backup: record.BackupStatus | None
) -> tuple[AppWarning, ...]:
    is_changing = bool(app.state().trial)
    sentences = {
        WarningKind.DRILL_FAILED: backup.drill_problem if backup else "",
        WarningKind.NOT_DEPLOYED: "" if is_changing else declared_state.problem(app),
        WarningKind.JOB_FAILED: schedule.problem(app),
        WarningKind.UPDATE_FAILED: updates.problem(app),
        WarningKind.CERTIFICATE: certificates.problem(app, current) if current else "",
    }
    known = incidents.read(app)
    for kind, warning in _WARNINGS.items():
        if incident := incidents.latest(known, kind, app.system.now()):
            sentences[warning] = incident.text
    return tuple(AppWarning(kind, text) for kind, text in sentences.items() if text)


def assess(
    name: str,
    revision: Revision,
    now: Condition,
    problems: Collection[str],
    finished: Collection[str] = (),
) -> tuple[AppHealth, str]:
    """Return the health of a revision, and its problem. ``finished`` is as in ``App``."""
    is_starting = False
    for service in sorted(revision.services.keys() - model.jobs(revision.model)):
        containers = health_keys.of_service(now, name, service)
        for part, finding in sorted(containers.items()):
            has_ended = finding.stopped_by_owner or finding.cause is Cause.CRASHED
            if has_ended or part in problems:
                return AppHealth.UNHEALTHY, causes.describe(service, finding)
        may_finish = model.may_finish(revision, service)
        if may_finish and service in finished:
            containers_needed = 0
        else:
            containers_needed = model.replicas(revision.services[service])
        may_exit = may_finish or model.repeats(revision, service)
        ended = (State.STOPPED,) if may_exit else (State.STOPPED, State.FINISHED)
        started = [finding for finding in containers.values() if finding.state not in ended]
        if len(started) < containers_needed:
            return AppHealth.UNHEALTHY, f"{service} does not run"
        is_starting |= any(map(_is_not_ready, containers.values()))
    request = now.get(health_keys.guard(name))
    if request is not None and request.is_down and revision.routes:
        if health_keys.guard(name) not in problems:
            return AppHealth.STARTING, ""
        # The detail begins with the path of the check.
        return AppHealth.UNHEALTHY, request.detail.partition(": ")[2]
    return AppHealth.STARTING if is_starting else AppHealth.HEALTHY, ""


def _is_not_ready(container: Finding) -> bool:
    return container.is_down or container.state in (State.STARTING, State.UNKNOWN)
