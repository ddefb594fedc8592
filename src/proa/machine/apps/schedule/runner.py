"""Run a scheduled job in a new container, and record how it ends.

The record says that a run has started before its container does. If this program is killed, the
next one finds that record, and judges the container instead of starting another one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from proa.machine.apps import (
    compose,
    containers,
    images,
    lock,
    model,
    network,
    sharing,
    startup,
    tasks,
)
from proa.machine.apps.backup import record as backup_record
from proa.machine.apps.containers import Container
from proa.machine.apps.data import boot, mounts
from proa.machine.apps.errors import FAILURES, AppError, Reporter, Unavailable
from proa.machine.apps.schedule import locks, record, services
from proa.machine.apps.store import App, Revision
from proa.machine.system import memory
from proa.machine.system.machine import System
from proa.wire.apps import Assignment, Outcome
from proa.wire.health import Verdict
from proa.wire.words import duration

_START_SECONDS = 600
_INTERRUPTED = "was interrupted"
_CANCELLED = "was cancelled"


def run_due(app: App, name: str, reporter: Reporter) -> Outcome | None:
    """Run a job if it is due, or finish its last run. During a change, return None at once."""
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(_reserved(app, name))
        except BlockingIOError:
            return None
        now = app.system.now()
        present = record.follow(app)
        job = present.jobs.get(name)
        if job is not None and job.started:
            return _finish(app, name, tasks.running(app))
        if job is None or not present.is_here or _blocker(app):
            return None
        if not record.is_due(job, record.schedule_of(app)[name], now):
            return None
        record.change_job(app, name, covered=now, started=now, docker="")
        return _run(app, name, reporter)


def run_now(app: App, name: str, reporter: Reporter) -> Outcome:
    """Run a job for the owner. Its next time stays as it is."""
    with contextlib.ExitStack() as stack:
        tasks.running(app)
        _check_name(app, name)
        try:
            stack.enter_context(_reserved(app, name))
        except BlockingIOError:
            is_running = name in locks.running(app.system, app.name)
            reason = (
                f"{name} is running already" if is_running else "a change or a reboot is under way"
            )
            raise AppError(reason, hint="try again when that has ended") from None
        _check_name(app, name)
        present = record.follow(app)
        if present.assignment and not present.is_here and present.assignment.machine:
            machine = present.assignment.machine
            raise AppError(f"its jobs run on {machine}", hint=f"add --on {machine}")
        if blocker := _blocker(app):
            raise AppError(blocker)
        if present.jobs[name].started:
            _finish(app, name, tasks.running(app))
        record.change_job(app, name, started=app.system.now(), docker="")
        return _run(app, name, reporter)


def assign(app: App, assignment: Assignment | None, reporter: Reporter) -> Outcome:
    """Record which machine runs the jobs. If it is another one, wait for those that run here."""
    current = tasks.running(app)
    if assignment is not None:
        record.assign(app, assignment)
    while assignment and assignment.machine and not assignment.is_here:
        if not (names := locks.running(app.system, app.name)):
            break
        reporter.progress(f"waiting for the job {min(names)} of {app.name}")
        app.system.sleep(lock.POLL_SECONDS)
    return Outcome(
        name=app.name,
        revision=current.number,
        previous=current.number,
        jobs=tuple(current.settings.schedule),
        assignment=record.assignment_of(app),
    )


@contextlib.contextmanager
def _reserved(app: App, name: str) -> Iterator[None]:
    with locks.starting(app.system, app.name):
        held = locks.hold(app.system, app.name, name)
    with held:
        yield


def _check_name(app: App, name: str) -> None:
    if name not in (schedule := record.schedule_of(app)):
        hint = f"its jobs are {', '.join(schedule)}" if schedule else "x-proa has no schedule"
        raise AppError(f"{app.name} has no scheduled job {name!r}", hint=hint)


def _blocker(app: App) -> str:
    """Return why a job could find the wrong data now, or ""."""
    if app.state().trial:
        return "an interrupted change has not been undone yet"
    if boot.lacks_data(app) or backup_record.unfinished_restore(app):
        return "its data is missing, or is being restored"
    if boot.must_not_run(app):
        return "it has moved to another machine, or may have"
    return ""


def _run(app: App, name: str, reporter: Reporter) -> Outcome:
    revision = tasks.running(app)
    try:
        _start(app, name, revision, reporter)
    except FAILURES as error:
        output = error.output if isinstance(error, AppError) else ()
        outcome = _end(app, name, "could not start", (str(error), *output))
        with contextlib.suppress(OSError):  # it has no log
            reporter.note(tasks.explain(app, outcome))
        return outcome
    return _finish(app, name, revision)


def _start(app: App, name: str, revision: Revision, reporter: Reporter) -> None:
    system = app.system
    began = system.monotonic()
    while not startup.can_start(
        revision.model, name, containers.find(app), system.monotonic() - began
    ):
        if locks.is_cancelled(system, app.name, name):
            return
        reporter.progress(f"waiting for the services that {name} needs")
        system.sleep(1)
    mounts.check(system, revision)
    images.provide(system, {name: revision.images[name]}, reporter)
    containers.remove(app, _own(app, name), with_unnamed_volumes=True)
    reporter.progress(f"running {name}")
    project = network.prepare(app, revision).apply(model.complete(revision), {})
    project = services.with_container(project, name)
    record.change_job(app, name, docker=_daemon(system))
    arguments = ("up", "--detach", "--no-deps", "--no-build", name)
    with app.locked("compose"):  # the jobs of one minute share a file, and may create a network
        sharing.prepare_start(app, project, [name])
        result = compose.run(app, project, *arguments, seconds=_START_SECONDS)
    if result.code != 0:
        raise AppError(f"cannot start {name}", output=result.output)


def _finish(app: App, name: str, revision: Revision) -> Outcome:
    failure = _wait(app, name, revision.settings.job_timeout)
    output = ""
    with contextlib.suppress(*FAILURES):
        output = "".join(containers.last_lines(app, container) for container in _own(app, name))
    return _end(app, name, failure, AppError("", output=output).output)


def _wait(app: App, name: str, seconds: int) -> str:
    """Wait for the end of a job's container. Return why the run has failed, or ""."""
    system = app.system
    job = record.read(app).jobs[name]
    daemon = job.docker
    began = system.monotonic()
    deadline = began + seconds - min(max(0, system.now() - job.started), seconds)
    while not locks.is_cancelled(system, app.name, name):
        with contextlib.suppress(Unavailable):  # Docker may be restarting
            own = _own(app, name)
            if not own or not own[0].has_processes:
                return verdict(own[0] if own else None, is_same_daemon=daemon == _daemon(system))
            if daemon != _daemon(system):
                daemon = _daemon(system)
                record.change_job(app, name, docker=daemon)
        if system.monotonic() >= deadline:
            return f"did not finish within {duration(seconds)}"
        system.sleep(min(lock.POLL_SECONDS + (system.monotonic() - began) / 20, 2))
    return _CANCELLED


def verdict(ended: Container | None, *, is_same_daemon: bool) -> str:
    """Return why a run has failed, or "". Many programs exit with 0 when Docker stops them."""
    if ended is None or ended.status != "exited" or ended.is_stopped or not is_same_daemon:
        return _INTERRUPTED
    if ended.exit_status == 0:
        return ""
    if ended.ran_out_of_memory:
        return memory.KILLED
    return f"exited with status {ended.exit_status}"


def _end(app: App, name: str, failure: str, output: tuple[str, ...]) -> Outcome:
    """Stop what is left of a run, and record its result."""
    with contextlib.suppress(*FAILURES):  # the next run does not start without that
        containers.stop(app, _own(app, name))
    record.change_job(app, name, started=0, docker="", ended=app.system.now(), failure=failure)
    with contextlib.suppress(*FAILURES):
        containers.remove(app, _own(app, name), with_unnamed_volumes=True)
    number = app.state().current
    return Outcome(
        name=app.name,
        revision=number,
        previous=number,
        verdict=Verdict.BAD if failure else Verdict.GOOD,
        reason=f"the job {name} {failure}" if failure else "",
        output=output,
        jobs=(name,),
    )


def _own(app: App, name: str) -> list[Container]:
    return [entry for entry in containers.find(app) if entry.service == name and entry.is_scheduled]


def _daemon(system: System) -> str:
    """Return a value that changes whenever Docker starts."""
    with contextlib.suppress(FileNotFoundError):
        return str(system.path("/run/docker.pid").stat().st_mtime_ns)
    return ""
