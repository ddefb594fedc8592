"""Record whether this machine runs an application's jobs, when each is due, and how it has ended.

The record goes to ``/run`` first, and stays there while the disk is full.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from proa.machine.apps.store import App
from proa.machine.system import disk
from proa.wire.app_settings import NO_AUTHORITY
from proa.wire.apps import Assignment, known_fields, load_assignment
from proa.wire.cron import Cron

_FILE = "schedule.json"
_UNASSIGNED_SECONDS = 1800
"""A deployment chooses the machine only when all of them have the revision."""
_OVERDUE_SECONDS = 6 * 3600
"""A deployment can hold up a job for hours."""
_CLOCK_ERROR = 86400


@dataclass(frozen=True, kw_only=True)
class Job:
    """What is known about a scheduled job. Times are in seconds since 1970."""

    schedule: str = ""
    covered: float = 0
    """All times of ``schedule`` up to this one have had their run."""
    started: float = 0
    """When the run began that has no result yet, or 0."""
    docker: str = ""
    """Identifies the Docker daemon under which its container was last seen running."""
    ended: float = 0
    """When the last run ended, or 0."""
    failure: str = ""
    """Why that run has failed. It has no output of the job."""


@dataclass(frozen=True, kw_only=True)
class Record:
    """The scheduled jobs of an application on this machine."""

    assignment: Assignment | None = None
    """None until a machine is chosen. Machines do not know each other, so none runs them then."""
    jobs: Mapping[str, Job] = field(default_factory=dict)

    @property
    def is_here(self) -> bool:
        return self.assignment is not None and self.assignment.is_here


@dataclass(frozen=True, kw_only=True)
class JobView:
    """What `proactl apps --json` prints for each job that this machine runs."""

    name: str
    schedule: str
    is_running: bool
    ended: float | None
    """When its last run ended, in seconds since 1970."""
    failure: str
    """Why that run has failed, or ""."""
    next: float


# --- Decisions ----------------------------------------------------------------------------------


def following(jobs: Mapping[str, Job], schedule: Mapping[str, Cron], now: float) -> dict[str, Job]:
    """Return the records for a schedule. A new or changed one has missed no run."""
    result = {}
    for name, cron in schedule.items():
        job = jobs.get(name, Job())
        is_valid = job.schedule == cron.text and job.covered < now + _CLOCK_ERROR
        result[name] = job if is_valid else replace(job, schedule=cron.text, covered=now)
    return result


def is_due(job: Job, cron: Cron, now: float) -> bool:
    """Return whether a job has a time without a run. One run makes up for all of them."""
    return cron.next_after(job.covered) <= now


def describe(job: JobView) -> str:
    """Return a job's last result and its next time, for people."""
    if job.is_running:
        return f"job {job.name} is running" + (" again after a failure" if job.failure else "")
    when = f" at {_when(job.ended)}" if job.ended else ""
    return f"job {job.name} {_result(job)}{when}, next at {_when(job.next)}"


def _result(job: JobView) -> str:
    return (job.failure or "succeeded") if job.ended else "has not run yet"


def _when(moment: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(moment))


# --- Questions ----------------------------------------------------------------------------------


def schedule_of(app: App) -> Mapping[str, Cron]:
    """Return the schedule of the current revision. A test copy has none."""
    current = app.current()
    if current is None or current.settings.acme_directory == NO_AUTHORITY:
        return {}
    return current.settings.schedule


def views(app: App) -> list[JobView]:
    """Return the jobs that this machine runs."""
    schedule = schedule_of(app)
    record = read(app)
    if not record.is_here:
        return []
    return [
        JobView(
            name=name,
            schedule=job.schedule,
            is_running=bool(job.started),
            ended=job.ended or None,
            failure=job.failure,
            next=schedule[name].next_after(job.covered),
        )
        for name, job in following(record.jobs, schedule, app.system.now()).items()
    ]


def remarks(app: App) -> list[str]:
    """Return what `proactl apps` says about the jobs."""
    if not schedule_of(app):
        return []
    assignment = read(app).assignment
    if assignment is None:
        return [_unassigned(app)]
    if not assignment.is_here:
        return [
            f"its jobs run on {assignment.machine}" if assignment.machine else "its jobs are off"
        ]
    return list(map(describe, views(app)))


def reported(app: App) -> str:
    """Return the same for the update server. Only jobs that run at most hourly have times."""
    schedule = schedule_of(app)
    return "; ".join(
        describe(job)
        if len(schedule[job.name].minutes) == 1
        else f"job {job.name} {_result(job)}, and runs at {job.schedule}"
        for job in views(app)
    )


def problem(app: App) -> str:
    """Return which jobs have failed since their last success or are overdue, or why none runs."""
    if not schedule_of(app):
        return ""
    now = app.system.now()
    if (record := read(app)).assignment is None:
        since = min((job.covered for job in record.jobs.values()), default=now)
        return _unassigned(app) if now - since > _UNASSIGNED_SECONDS else ""
    late = now - _OVERDUE_SECONDS if app.system.uptime > _OVERDUE_SECONDS else 0
    return "; ".join(
        f"{job.name} {job.failure or 'is overdue'}"
        for job in views(app)
        if job.failure or (not job.is_running and max(job.next, job.ended or 0) < late)
    )


def _unassigned(app: App) -> str:
    return f"no machine runs its jobs; choose one with `proa apps schedule {app.name} --on MACHINE`"


# --- Files --------------------------------------------------------------------------------------


def read(app: App) -> Record:
    document = json.loads(disk.read(_unsaved(app)) or disk.read(app.directory / _FILE) or b"{}")
    jobs = {name: Job(**known_fields(Job, job)) for name, job in document.get("jobs", {}).items()}
    return Record(assignment=load_assignment(document.get("assignment")), jobs=jobs)


def follow(app: App) -> Record:
    """Bring the record up to date with the current revision, and return it."""
    return _change(app, lambda record: record)


def change_job(app: App, name: str, **values: Any) -> None:
    def changed(record: Record) -> Record:
        job = replace(record.jobs.get(name, Job()), **values)
        return replace(record, jobs={**record.jobs, name: job})

    _change(app, changed)


def assign(app: App, assignment: Assignment) -> None:
    """Record which machine runs the jobs. This one continues where the last one has stopped."""

    def changed(record: Record) -> Record:
        jobs = record.jobs
        if assignment.is_here and not record.is_here:
            jobs = {
                name: Job(
                    schedule=job.schedule,
                    covered=assignment.covered.get(name, app.system.now()),
                    started=job.started,
                    docker=job.docker,
                )
                for name, job in jobs.items()
            }
        return Record(assignment=replace(assignment, covered={}), jobs=jobs)

    _change(app, changed)


def assignment_of(app: App) -> Assignment | None:
    """Return what a workstation must know to move the jobs."""
    record = read(app)
    covered = {name: job.covered for name, job in record.jobs.items()}
    return record.assignment and replace(record.assignment, covered=covered)


def forget(app: App) -> None:
    with app.locked("schedule"):
        _unsaved(app).unlink(missing_ok=True)
        app.system.files.remove(app.directory / _FILE)


def _change(app: App, change: Callable[[Record], Record]) -> Record:
    with app.locked("schedule"):
        before = read(app)
        jobs = following(before.jobs, schedule_of(app), app.system.now())
        record = change(replace(before, jobs=jobs))
        if record != before:
            app.system.files.replace(_unsaved(app), json.dumps(asdict(record)), 0o600)
        if _unsaved(app).exists():
            with contextlib.suppress(OSError):
                app.write(_FILE, _unsaved(app).read_text())
                _unsaved(app).unlink()
    return record


def _unsaved(app: App) -> Path:
    return app.system.run_dir / f"app-{app.name}.{_FILE}"
