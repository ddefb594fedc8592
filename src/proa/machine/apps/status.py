"""Describe the applications of this machine. Nothing here has a secret."""

from __future__ import annotations

from dataclasses import dataclass

from proa.machine.apps import (
    containers,
    declared_state,
    departure,
    incidents,
    lock,
    model,
    readiness,
    requests,
    standby,
    store,
    updates,
)
from proa.machine.apps.backup import record
from proa.machine.apps.data import mounts, snapshots
from proa.machine.apps.early_checks import EarlyChecks
from proa.machine.apps.move import record as moves
from proa.machine.apps.schedule import record as schedule
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import certificates, moved
from proa.machine.system.machine import System
from proa.wire.app_report import AppHealth, PassedDrill
from proa.wire.fleet_map import Share


@dataclass(frozen=True, kw_only=True)
class AppView:
    """What `proactl apps --json` prints for each application."""

    name: str
    revision: int
    """The one that runs, or 0 if none was good."""
    health: AppHealth
    problem: str
    declaration_problem: str
    """Why its entry of ``proa.apps`` is not what runs."""
    update_problem: str
    """Why automatic updates are bad or failing."""
    urls: tuple[str, ...]
    without_certificate: tuple[str, ...]
    """The domains that have no certificate yet."""
    deployed: float
    """When, in seconds since 1970."""
    changing_since: float | None
    """When the change began that is running now."""
    backed_up: float | None
    """When the last backup succeeded: 0 if none has, and None if backups are off."""
    backup_problem: str
    """Why backups are failing or overdue."""
    drill: PassedDrill | None
    """The last restore drill that has passed."""
    drill_problem: str
    """Why the last one has failed."""
    jobs: tuple[schedule.JobView, ...]
    """The scheduled jobs, if this machine runs them."""
    shares: tuple[Share, ...]
    """The ports that other applications may use."""
    detail: str
    """The running change, and the problem or else the URLs, for people."""


@dataclass(frozen=True, kw_only=True)
class RevisionView:
    """What `proactl apps history --json` prints for each revision."""

    revision: int
    current: bool
    deployed: float
    user: str
    verdict: str
    reason: str
    changes: tuple[str, ...]
    images: dict[str, str]
    snapshot: float
    """When its newest snapshot was taken, or 0 if the machine has none."""
    incidents: tuple[incidents.Incident, ...]
    """What has happened between its deployment and the next one, the newest first."""


def gather(system: System) -> list[AppView]:
    """Return the applications with their health now."""
    names = {app.name for app in store.all_apps(system) if is_listed(app)}
    holder = lock.current_holder(system)
    changes = {holder.app: holder} if holder and holder.app and holder.is_change else {}
    return [_view(App(system, name), changes.get(name)) for name in sorted({*names, *changes})]


def is_listed(app: App) -> bool:
    """Return whether an application runs, or is meant to."""
    if declared_state.problem(app):
        return True
    return bool(app.revisions()) and not declared_state.is_stopped(app)


def _view(app: App, change: lock.Holder | None) -> AppView:
    revisions = app.revisions()
    current = app.current()
    declaration_problem = declared_state.problem(app)
    update_problem = updates.problem(app)
    if source := moves.awaited_source(app):
        health = AppHealth.CHANGING
        problem = f"it starts here if {source} commits its move"
    elif (left := departure.read(app)) and not change:
        health = AppHealth.MOVED
        problem = f"{left.describe()}; {left.warning() or 'its old data stays here'}"
        problem = "; ".join(filter(None, (problem, moved.describe(app))))
    elif problem := standby.reason(app):
        health = AppHealth.STARTING if standby.is_brief(app.system) else AppHealth.UNHEALTHY
    elif app.state().trial or (change and current is None):
        health = AppHealth.CHANGING
        problem = ""
    elif current is None:
        health = AppHealth.WAITING if declared_state.is_waiting(app) else AppHealth.FAILED
        problem = declaration_problem or (revisions[-1].reason if revisions else "")
    else:
        problem = _problem(app, current)
        health = AppHealth.UNHEALTHY if problem else AppHealth.HEALTHY
    routes = current.routes if current else ()
    waiting = certificates.missing(app, current) if current else ()
    shown = (route.url + " (no certificate yet)" * (route.domain in waiting) for route in routes)
    backups = record.status(app)
    backup_problem = backups.problem if backups else ""
    not_deployed = declaration_problem and f"its declaration is not deployed: {declaration_problem}"
    drill = backups.drill if backups else None
    drill_problem = backups.drill_problem if backups else ""
    about_drill = drill_problem or (drill.describe(app.system.now()) if drill else "")
    shares = current.settings.share if current else ()
    offers = (", ".join(shown), *(share.describe(app.name) for share in shares))
    remarks = (*offers, not_deployed, update_problem, backup_problem, about_drill)
    detail = problem or "; ".join(filter(None, (*remarks, *schedule.remarks(app))))
    if kill := incidents.latest(
        incidents.read(app), incidents.Kind.OUT_OF_MEMORY, app.system.now()
    ):
        detail = f"{detail}; {kill.text}".removeprefix("; ")
    return AppView(
        name=app.name,
        revision=current.number if current else 0,
        health=health,
        problem=problem,
        declaration_problem=declaration_problem,
        update_problem=update_problem,
        urls=tuple(route.url for route in routes),
        without_certificate=waiting,
        backed_up=backups.last_success if backups else None,
        backup_problem=backup_problem,
        drill=drill,
        drill_problem=drill_problem,
        jobs=tuple(schedule.views(app)),
        shares=shares,
        changing_since=change.since if change else None,
        detail=f"{change.describe()}; {detail}".removesuffix("; ") if change else detail,
        deployed=(current or revisions[-1]).time if revisions else 0,
    )


def _problem(app: App, revision: Revision) -> str:
    if problem := mounts.problem(app.system, revision):
        return problem
    checks = EarlyChecks(app)
    lasting = [container for container in containers.find(app) if not container.is_job]
    app.note_finished((container.service, container.has_finished) for container in lasting)
    for name in sorted(revision.services.keys() - model.jobs(revision.model)):
        own = [container for container in lasting if container.service == name]
        expected = readiness.Expectation(may_finish=model.may_finish(revision, name))
        is_done = expected.may_finish and name in app.finished()
        if len(own) < model.replicas(revision.services[name]) and not is_done:
            return f"{name} has no container"
        for container in own:
            if container.is_stopped or container.is_due:
                return f"{name} does not run"
            if unready := readiness.of_container(checks.checked(container), expected, 0):
                return unready.sentence
    return requests.ask_guard(app) if revision.routes else ""


def history(app: App) -> list[RevisionView]:
    """Return the kept revisions, the newest first."""
    current = app.state().current
    taken = {snapshot.revision: snapshot.time for snapshot in snapshots.read_all(app)}
    happened = incidents.by_revision(app)
    return [
        RevisionView(
            revision=revision.number,
            current=revision.number == current,
            deployed=revision.time,
            user=revision.user,
            verdict=revision.verdict or "on trial",
            reason=revision.reason,
            changes=revision.changes,
            images={name: pin.reference for name, pin in revision.images.items()},
            snapshot=taken.get(revision.number, 0),
            incidents=happened.get(revision.number, ()),
        )
        for revision in reversed(app.revisions())
    ]
