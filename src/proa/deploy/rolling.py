"""Change an application on one machine after another. If one gets worse, all return."""

from __future__ import annotations

import contextlib
import getpass
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Protocol

from proa import paths
from proa.deploy.bundle import Bundle
from proa.deploy.project import Project
from proa.progress import Report, ignore
from proa.ssh import machines as connections
from proa.ssh.machines import Lost, Machine
from proa.wire.apps import Action, Outcome, Task
from proa.wire.architecture import AMD64
from proa.wire.errors import ErrorKind, UserError

_KILL_HINT = """\
to end a job, run this on the machine; the commands that wait there then run, even stopped ones:
sudo docker kill $(sudo docker ps -q -f label=com.docker.compose.project={}\
 -f label=com.docker.compose.oneoff=True)"""


@dataclass(frozen=True)
class Result:
    """What a machine has done."""

    machine: str
    action: Action
    outcome: Outcome


class Listener(Protocol):
    """Is told what happens, while it happens."""

    def working(self, machine: str) -> AbstractContextManager[Report]:
        """Yield the function that receives the progress of a task."""

    def note(self, text: str) -> None:
        """Receive something that the owner should know."""

    def done(self, result: Result) -> None:
        """Receive the result of a task."""


def task_for(project: Project, bundle: Bundle, options: Mapping[str, Any]) -> Task:
    """Return the task that deploys a project."""
    return Task(
        action=Action.DEPLOY,
        name=project.name,
        compose_files=bundle.compose_files,
        env_files=bundle.env_files,
        selection=project.selection,
        file_count=bundle.file_count,
        named_files=_named_files(project),
        variables=project.variables,
        options=options,
        origin=f"{socket.gethostname()}:{project.files[0].parent}",
        user=user(),
    )


def _named_files(project: Project) -> tuple[str, ...]:
    referenced = (reference.path for reference in project.references)
    files = (path for path in referenced if paths.is_file(path) and path not in project.files)
    return tuple(dict.fromkeys(os.path.relpath(file, project.files[0].parent) for file in files))


def plan(
    machines: Sequence[Machine], task: Task, bundle: Bundle, listener: Listener
) -> list[Result]:
    """Return what a deployment would change on each machine."""
    task = replace(
        sync_revision(machines, task, listener), action=Action.PLAN, architectures=_mixed(machines)
    )
    return [perform(machine, task, listener, bundle) for machine in machines]


def deploy(
    machines: Sequence[Machine], task: Task, bundle: Bundle, listener: Listener
) -> list[Result]:
    """Deploy to the first machine, and then give the others the same images.

    The digest of a tag covers all its architectures. Other images are built once for each.
    """
    task = sync_revision(machines, task, listener)
    _check_images(machines, task, bundle, listener)

    def deploy_to(machine: Machine, earlier: Sequence[Result]) -> Result:
        if not earlier:
            return perform(machine, task, listener, bundle)
        first = earlier[0].outcome
        same = replace(task, revision=first.revision, keys=first.keys)
        for source, result in zip(machines, earlier, strict=False):
            if source.architecture == machine.architecture:
                _copy_images(source, machine, result.outcome, listener)
                return perform(
                    machine, replace(same, images=result.outcome.images), listener, bundle
                )
        pulled = {pin.name: pin for pin in first.images.values() if pin.is_in_registry}
        return perform(machine, replace(same, chosen=pulled), listener, bundle)

    results = _in_turn(machines, deploy_to, listener)
    if all(result.outcome.is_good for result in results):
        _certify(machines, results, listener)
    return results


def _mixed(machines: Sequence[Machine]) -> tuple[str, ...]:
    """Return the architectures of machines if they differ."""
    if len(machines) == 1:
        return ()
    with ThreadPoolExecutor(8) as pool:
        names = set(pool.map(lambda machine: machine.architecture, machines))
    return tuple(sorted(names)) if len(names) > 1 else ()


def _check_images(
    machines: Sequence[Machine], task: Task, bundle: Bundle, listener: Listener
) -> None:
    """Raise :class:`UserError` if an image lacks the architecture of one of the machines."""
    if not (architectures := _mixed(machines)):
        return
    # A release for amd64 may be older than this question.
    machine = next(machine for machine in machines if machine.architecture != AMD64.name)
    question = replace(task, action=Action.PLAN, architectures=architectures)
    with listener.working(machine.name) as progress:
        answer = machine.perform(question, progress, listener.note, bundle.archive)
    if not answer.is_good:
        raise UserError(f"nothing was deployed: {answer.reason}", hint=answer.hint or None)


def _copy_images(source: Machine, target: Machine, outcome: Outcome, listener: Listener) -> None:
    local = [pin.reference for pin in outcome.images.values() if not pin.is_in_registry]
    with listener.working(target.name) as progress:
        if local:
            progress(f"copying images from {source.name}")
        connections.copy_images(source, target, local)


def without_bulk(project: Project) -> Project:
    """Return a project without its build contexts and the directories of its data."""
    references = (
        reference
        for reference in project.references
        if reference.dockerfile is None
        and not (reference.is_writable and paths.is_dir(reference.path))
    )
    return replace(project, references=tuple(references))


def send_secrets(
    machines: Sequence[Machine], task: Task, bundle: Bundle, listener: Listener
) -> list[Result]:
    """Give machines the files and keys that their declarations need. If one gets worse, stop."""
    task = replace(sync_revision(machines, task, listener), action=Action.SECRETS, variables={})
    results = []
    for machine in machines:
        results.append(perform(machine, task, listener, bundle))
        outcome = results[-1].outcome
        if not outcome.is_good:
            break
        pins = {pin.name: pin for pin in outcome.images.values() if pin.is_in_registry}
        task = replace(task, keys=outcome.keys, chosen={**pins, **task.chosen})
    return results


def rollback(
    machines: Sequence[Machine], name: str, revision: int, listener: Listener
) -> list[Result]:
    """Return to a revision, or else to the one that the first machine had before."""

    def return_on(machine: Machine, earlier: Sequence[Result]) -> Result:
        number = earlier[0].outcome.revision if earlier else revision
        return perform(machine, Task(action=Action.ROLLBACK, name=name, revision=number), listener)

    return _in_turn(machines, return_on, listener)


def cancel(machines: Sequence[Machine], name: str, listener: Listener) -> list[Result]:
    """End the change of an application on each machine."""
    task = Task(action=Action.CANCEL, name=name, user=user())
    results = []
    for machine in machines:
        with listener.working(machine.name) as progress:
            outcome = machine.perform(task, progress, listener.note)
        if not outcome.name:  # it cannot read the task
            reason = "the release of this machine is too old to cancel a change"
            outcome = replace(outcome, name=name, reason=reason, hint=_KILL_HINT.format(name))
        results.append(Result(machine.name, task.action, outcome))
        listener.done(results[-1])
    return results


def second_databases(
    machines: Sequence[Machine],
    task: Task,
    bundle: Bundle,
    listener: Listener,
    *,
    runs_elsewhere: bool,
) -> tuple[list[str], tuple[str, ...]]:
    """Return the machines on which a deployment would start another database behind its domain.

    The second value names the services with a database.
    """
    if len(machines) == 1 and not runs_elsewhere:
        return [], ()
    question = Task(action=Action.INSPECT, name=task.name)
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda m: m.perform(question, ignore, listener.note), machines))
    pairs = list(zip(machines, answers, strict=True))
    running = [machine for machine, answer in pairs if answer.previous]
    empty = [machine.name for machine, answer in pairs if not answer.previous]
    if not running and not runs_elsewhere:
        empty = empty[1:]
    if not empty:
        return [], ()
    asked = (running or machines)[0]
    plan = asked.perform(replace(task, action=Action.PLAN), ignore, listener.note, bundle.archive)
    return (empty, plan.databases) if plan.urls and plan.databases else ([], ())


def sync_revision(machines: Sequence[Machine], task: Task, listener: Listener) -> Task:
    """Return the task with a revision number, options and keys that suit all machines."""
    if len(machines) == 1:
        return task
    question = Task(action=Action.INSPECT, name=task.name)
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda m: m.perform(question, ignore, listener.note), machines))
    keys: dict[str, str] = {}
    for machine, answer in zip(machines, answers, strict=True):
        if not answer.is_good:
            raise UserError(f"{machine.name}: {answer.reason}", hint=answer.hint or None)
        keys = {**answer.keys, **keys}
    # The machine with the newest revision knows the newest options.
    newest = max(answers, key=lambda answer: (answer.previous, answer.revision))
    return replace(
        task,
        revision=max(answer.revision for answer in answers) + 1,
        remembered=newest.remembered,
        keys={**keys, **task.keys},
    )


def perform(
    machine: Machine, task: Task, listener: Listener, bundle: Bundle | None = None
) -> Result:
    """Let a machine do a task, and tell the listener."""
    archive = bundle.archive if bundle else None
    task = replace(task, user=task.user or user())
    with listener.working(machine.name) as progress:
        outcome = machine.perform(task, progress, listener.note, archive)
    result = Result(machine.name, task.action, outcome)
    listener.done(result)
    return result


def _certify(machines: Sequence[Machine], results: Sequence[Result], listener: Listener) -> None:
    """Let the earlier machines ask for their certificates again.

    The authority may have sent their challenges to a machine that did not serve the name yet.
    """
    for position, (machine, result) in enumerate(zip(machines, results, strict=True)):
        has_new_peer = any(later.outcome.has_switched for later in results[position + 1 :])
        if result.outcome.lacks_certificate and has_new_peer:
            task = Task(action=Action.CERTIFY, name=result.outcome.name)
            with contextlib.suppress(Lost):  # the proxy tries again by itself, only later
                machine.perform(task, ignore, listener.note)


def _in_turn(
    machines: Sequence[Machine],
    change: Callable[[Machine, Sequence[Result]], Result],
    listener: Listener,
) -> list[Result]:
    """Change one machine after another. If that fails on one, undo it on the earlier ones."""
    results: list[Result] = []
    for machine in machines:
        try:
            result = change(machine, results)
        except UserError as error:
            if error.kind is not ErrorKind.INTERRUPTED:  # the change may have broken that machine
                _undo(machines, results, error.message, listener)
            raise
        if not result.outcome.is_good:
            reason = f"undone, because on {machine.name}: {result.outcome.reason}"
            return [*results, result, *_undo(machines, results, reason, listener)]
        results.append(result)
    return results


def _undo(
    machines: Sequence[Machine], results: Sequence[Result], reason: str, listener: Listener
) -> list[Result]:
    undone = []
    for machine, result in zip(machines, results, strict=False):
        outcome = result.outcome
        if not outcome.has_switched:
            continue
        task = Task(
            action=Action.UNDO,
            name=outcome.name,
            revision=outcome.previous,
            reason=reason if result.action is Action.DEPLOY else "",
        )
        try:
            undone.append(perform(machine, task, listener))
        except Lost as error:  # the other machines must still return
            listener.note(f"{error.message}, so it may still run revision {outcome.revision}")
    return undone


def user() -> str:
    """Return who runs this command, for the history."""
    name = "unknown"
    with contextlib.suppress(KeyError, OSError):  # a container may have no name for its user
        name = getpass.getuser()
    return f"{name}@{socket.gethostname()}"
