"""The program that changes applications.

* ``task`` reads a task from standard input, and prints events as lines of JSON.
  /usr/lib/proa/app-task runs it in a unit, so that once begun, it does not need its client.
* ``job APP NAME`` runs a scheduled job if it is due.
* ``declared`` follows the entries of ``proa.apps``.
* ``recover`` undoes interrupted deployments, and starts the proxy of this release.
* ``backup`` makes the backups and restore drills that are due.
* ``certificates`` requests the certificates that DNS can prove by now.
* ``upload`` makes backups of the snapshots that deployments have taken.
"""

from __future__ import annotations

import contextlib
import sys
from dataclasses import replace

from proa.machine.apps import (
    cancellation,
    copies,
    data_rollback,
    declared,
    declared_state,
    departure,
    engine,
    kept_files,
    lock,
    restart,
    secret_files,
    standby,
    store,
    summary,
    tasks,
    trial,
    updates,
)
from proa.machine.apps.backup import changes, drill, nightly, record
from proa.machine.apps.backup import tasks as backup_tasks
from proa.machine.apps.client import Client
from proa.machine.apps.data import boot, snapshots, volumes
from proa.machine.apps.errors import FAILURES, AppError, Reporter
from proa.machine.apps.lock import Holder
from proa.machine.apps.move import tasks as moves
from proa.machine.apps.schedule import runner
from proa.machine.apps.store import App
from proa.machine.apps.web import certificate_requests, proxy
from proa.machine.system.machine import System, system_from_environment
from proa.machine.system.progress import ignore
from proa.wire import apps
from proa.wire.apps import Action, Outcome, Task

_ABOUT_JOBS = (Action.RUN, Action.SCHEDULE)
_WITHOUT_LOCK = (
    Action.OPEN_BACKUPS,
    Action.LIST_BACKUPS,
    Action.BACKUP,
    Action.DRILL,
    *_ABOUT_JOBS,
)
"""A slow repository or job must block nothing else. A backup locks only for its snapshot."""
_MAY_BE_FIRST = (Action.PLAN, Action.DEPLOY, Action.RESTORE, Action.RECEIVE)
"""The actions that need Docker on a machine that has no containers yet."""
_NEED_THE_COPY = (
    *(Action.UNDO, Action.ROLLBACK, Action.ROLLBACK_WITH_DATA, Action.UPDATE, Action.RESTART),
    *(Action.CERTIFY, Action.BACKUP, Action.DRILL, Action.RUN, Action.MOVE),
)
"""The actions that are rejected if the application has left this machine."""
_TITLES = {
    Action.INSPECT: "inspection",
    Action.PLAN: "dry run",
    Action.DEPLOY: "deployment",
    Action.SECRETS: "deployment",
    Action.CERTIFY: "certificate request",
    Action.UNDO: "rollback",
    Action.ROLLBACK_WITH_DATA: "data rollback",
    Action.REMOVE: "removal",
    Action.REVOKE: "key revocation",
    Action.RECEIVE: "move",
}
_TRY_AGAIN = 75
"""Exit status of ``declared`` during an outage. systemd then starts it again."""


def main() -> int:
    """Run the command that the argument names."""
    system = system_from_environment()
    if sys.argv[1:] == ["task"]:
        client = Client(system, sys.stdin.fileno(), sys.stdout.fileno())
        client.finish(serve(system, client))
        return 0
    quiet = Reporter(progress=ignore, note=_log)
    if sys.argv[1:] in (["backup"], ["upload"]):
        if nightly.run(system, quiet, only_snapshots=sys.argv[1] == "upload"):
            summary.report_soon(system)
        return 0
    reporter = Reporter(progress=_log, note=_log)
    try:
        if sys.argv[1:] == ["declared"]:
            return 0 if _follow_declarations(system, quiet) else _TRY_AGAIN
        if sys.argv[1:2] == ["job"]:
            if outcome := runner.run_due(App(system, sys.argv[2]), sys.argv[3], quiet):
                _log(apps.operation_summary(Action.RUN, outcome))
            return 0
        if sys.argv[1:] == ["certificates"]:
            certificate_requests.tend(system, quiet)
            return 0
        boot.wait_for_mounts(system)
        boot.wait_for_other_machines(system)
        with lock.exclusive(system, Holder(title=lock.RECOVERY), quiet):
            moves.recover(system, reporter)
            trial.complete(system, reporter)
            trial.recover(system, reporter)
            proxy.sync(system)
            kept_files.forget_unused(system)
            for app in store.all_apps(system):
                volumes.adopt(app)
                drill.clean_up(app)
            copies.publish(system)  # the volumes of an earlier release are known only now
    except FAILURES as error:
        _log(str(error))
        return 1
    return 0


def _follow_declarations(system: System, reporter: Reporter) -> bool:
    with lock.exclusive(system, Holder(title="the check of the declared applications"), reporter):
        trial.recover(system, reporter)
        before = list(map(declared_state.read, store.all_apps(system)))
        is_complete = declared.run(system, reporter)
    if list(map(declared_state.read, store.all_apps(system))) != before:
        summary.report_soon(system)
    updates.schedule(system)
    return is_complete


def serve(system: System, client: Client) -> Outcome:
    """Do the task of a client."""
    outcome = Outcome(name="")
    reporter = client.reporter
    try:
        task = client.read_task()
        app = App(system, task.name)
        outcome = Outcome(name=task.name, previous=app.state().current)
        if task.action is Action.CANCEL:
            client.begin()
            return cancellation.cancel(app, task.user or "root", reporter)
        wait_for_system(system, client.while_waiting)
        with contextlib.ExitStack() as at_end:
            with _turn(app, task, client.while_waiting):
                client.begin()
                if task.action in _NEED_THE_COPY:
                    departure.check(app)
                if task.action not in apps.CHANGE_NOTHING:
                    at_end.callback(updates.schedule, system)
                    at_end.callback(summary.report_soon, system)
                if task.action is Action.RUN:
                    return runner.run_now(app, task.services[0], reporter)
                if task.action is Action.SCHEDULE:
                    return runner.assign(app, task.assignment, reporter)
                if task.action in _WITHOUT_LOCK:
                    return backup_tasks.perform(app, task, reporter)
                if task.action is Action.UNDO and app.state().current != outcome.previous:
                    raise AppError("another command has changed it meanwhile")
                outcome = _perform_with_lock(app, task, client)
            return _with_earlier_data(app, task, outcome, reporter)
    except FAILURES as error:
        return trial.failure(outcome, error)


def _turn(app: App, task: Task, reporter: Reporter) -> contextlib.AbstractContextManager[None]:
    """Wait until a task can begin. The result holds the lock if the task needs it throughout."""
    if task.action not in _WITHOUT_LOCK:
        job_seconds = 0 if task.action in (Action.CERTIFY, Action.REVOKE) else None
        return lock.exclusive(app.system, _holder(task), reporter, job_seconds=job_seconds)
    if task.action is Action.BACKUP:
        lock.wait_until_free(app.system, reporter)
    elif task.action is Action.DRILL:
        drill.wait_for_others(app.system, reporter)
    return contextlib.nullcontext()


def _holder(task: Task) -> Holder:
    return Holder(
        title=f"the {_TITLES.get(task.action, task.action)} of {task.name}",
        app=task.name,
        user=task.user,
        is_change=task.action not in apps.CHANGE_NOTHING,
        is_move=task.action in apps.MOVES,
    )


def _perform_with_lock(app: App, task: Task, client: Client) -> Outcome:
    if task.action in _MAY_BE_FIRST:
        engine.start_docker(app.system, client.reporter)
    if task.action is Action.RESTART and task.confirmed:
        standby.end(app.system, [app.name])
    moves.recover(app.system, client.reporter)
    trial.recover(app.system, client.reporter)
    if task.action is Action.REMOVE and moves.give_up(app, client.reporter):
        return Outcome(name=app.name)
    if task.action not in (Action.INSPECT, Action.RECEIVE):
        moves.check_settled(app)
    with contextlib.ExitStack() as stack:
        if task.action in apps.CANCELLABLE:
            stack.enter_context(cancellation.allowed(app.system, _holder(task)))
        if task.action is Action.MOVE:
            return moves.leave(app, task, client)
        if task.action is Action.RECEIVE:
            return moves.arrive(app, task, client)
        return _perform(app, task, client)


def wait_for_system(system: System, reporter: Reporter) -> None:
    """Wait for the verdict on this boot, because two changes at once cannot be judged."""
    while system.has_job("proa-health.service"):
        reporter.progress("waiting for the health check of this boot")
        system.sleep(1)


def _perform(app: App, task: Task, client: Client) -> Outcome:
    stream = client.stream
    reporter = client.reporter
    if task.replaces not in (None, current := app.state().current):
        return apps.outdated(app.name, task.replaces or 0, current)
    match task.action:
        case Action.INSPECT:
            return tasks.inspect(app)
        case Action.PLAN:
            with tasks.received(app, task, stream) as unpacked:
                return tasks.plan(app, task, unpacked, reporter)
        case Action.DEPLOY:
            with tasks.received_for_deployment(app, task, client) as unpacked:
                return tasks.deploy(app, task, unpacked, reporter)
        case Action.REVOKE:
            with tasks.received(app, task, stream) as unpacked:
                return tasks.revoke_keys(app, task, unpacked, reporter)
        case Action.SECRETS:
            with tasks.received(app, task, stream) as unpacked:
                files = secret_files.in_upload(app, task, unpacked)
            return declared.receive_secrets(app, task, files, reporter)
        case Action.CERTIFY:
            return tasks.certify(app, task)
        case Action.UNDO:
            return tasks.undo(app, task, reporter)
        case Action.ROLLBACK:
            return tasks.rollback(app, task.revision, reporter)
        case Action.ROLLBACK_WITH_DATA:
            return data_rollback.roll_back(app, task, reporter)
        case Action.UPDATE:
            return tasks.update_tags(app, task, reporter)
        case Action.RESTART:
            names = restart.restart(app, task.services, task.user, reporter)
            return Outcome(name=app.name, revision=current, previous=current, changes=tuple(names))
        case Action.REMOVE:
            return tasks.remove(app, reporter)
        case _:
            return backup_tasks.perform(app, task, reporter)


def _with_earlier_data(app: App, task: Task, outcome: Outcome, reporter: Reporter) -> Outcome:
    """Say where the earlier data of a revision is, if that revision runs again."""
    has_failed = task.action is Action.DEPLOY and not outcome.is_good
    if not has_failed and task.action not in (Action.UNDO, Action.ROLLBACK):
        return outcome
    current = app.state().current
    if has_failed and outcome.verdict is not None:  # scripts restore the backup that it names
        changes.send_now(app, reporter)
    kept = [snapshot for snapshot in snapshots.read_all(app) if snapshot.revision == current]
    is_sent = not any(snapshot.needs_backup for snapshot in kept)
    return replace(
        outcome,
        snapshot=record.last_snapshot(app, current) if is_sent else "",
        has_snapshot=bool(kept) if outcome.is_good else outcome.has_snapshot,
    )


def _log(text: str) -> None:
    print(text, flush=True)
