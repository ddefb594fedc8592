"""Make, list and restore the backups of an application, and give machines their credentials."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from proa import paths
from proa.deploy import tasks
from proa.deploy.tasks import Dialog, Listener, Result, perform
from proa.deploy.vault import Vault
from proa.ssh.machines import Machine
from proa.wire import app_backups
from proa.wire.app_backups import PASSWORD
from proa.wire.apps import Action, Outcome, Task
from proa.wire.errors import ErrorKind, UserError


def before_deployment(
    machines: Sequence[Machine],
    deployment: Task,
    repository: object,
    listener: Dialog,
    *,
    is_named: bool,
) -> list[Result]:
    """Open the repository of an option or of the Compose file. Return the failure, if any."""
    vault = _vault(deployment.name)
    task = task_for(Action.OPEN_BACKUPS, vault, repository) if repository else None
    if task is None or not task.repository:
        return []
    task = replace(task, confirmed=is_named, skip_backup=deployment.skip_backup)
    answers = tasks.inspect(machines, task.name, listener)
    return open_repository(machines, answers, task, listener, may_fail=True)


def back_up(machines: Sequence[Machine], app: str, listener: Dialog) -> list[Result]:
    """Make a backup on each machine."""
    results: list[Result] = []
    for machine, answer in zip(machines, tasks.inspect(machines, app, listener), strict=True):
        failed = []
        if answer.repository:
            task = task_for(Action.OPEN_BACKUPS, _vault(app), answer.repository)
            failed = open_repository([machine], [answer], task, listener)
        results += failed or [perform(machine, Task(action=Action.BACKUP, name=app), listener)]
    return results


def list_backups(
    machines: Sequence[Machine], app: str, repository: str, listener: Dialog
) -> list[Result]:
    """Return the backups that each machine finds, by default in its own repository."""
    pairs = zip(machines, tasks.inspect(machines, app, listener), strict=True)
    return [
        perform(machine, _reading(Action.LIST_BACKUPS, repository, answer), listener)
        for machine, answer in pairs
    ]


def find(machine: Machine, app: str, listener: Listener) -> Outcome | None:
    """Return the backups that a machine could restore, or None if no repository is known."""
    (answer,) = tasks.inspect([machine], app, listener)
    task = _reading(Action.LIST_BACKUPS, _vault(app).last_repository(), answer)
    if not task.repository:
        return None
    with listener.working(machine.name) as progress:
        return machine.perform(task, progress, listener.note)


def drill(machines: Sequence[Machine], app: str, listener: Dialog) -> list[Result]:
    """Let each machine restore its newest backup into a copy."""
    return [perform(machine, Task(action=Action.DRILL, name=app), listener) for machine in machines]


@dataclass(frozen=True)
class RestoreOptions:
    """The options of `proa apps restore`. Empty ones mean the last repository and backup."""

    repository: str = field(repr=False)
    snapshot: str
    is_confirmed: bool


def restore(
    machine: Machine, app: str, options: RestoreOptions, listener: Dialog
) -> tuple[Result, bool]:
    """Restore a backup. Return the result, and whether the machine has got the application anew."""
    (answer,) = tasks.inspect([machine], app, listener)
    task = replace(
        _reading(Action.RESTORE, options.repository, answer),
        snapshot=options.snapshot,
        confirmed=options.is_confirmed,
        replaces=answer.previous,
    )
    result = perform(machine, task, listener)
    if result.outcome.question:
        snapshot = result.outcome.snapshots[0].id
        hint = f"to restore it, add --snapshot {snapshot} --yes"
        listener.confirm("Restore it?", hint, [f"{machine.name}: {result.outcome.question}"])
        result = perform(machine, replace(task, snapshot=snapshot, confirmed=True), listener)
    if repository := result.outcome.repository:
        credentials = app_backups.in_keys(result.outcome.keys)[repository]
        _vault(app).keep(repository, credentials)
        if name := app_backups.temporary_login(credentials):
            listener.note(f"the login in {name} expires; deploy with --backup and a permanent key")
    return result, bool(repository) and not answer.previous


def _vault(app: str) -> Vault:
    return Vault(paths.data_dir(), app)


def _reading(action: Action, repository: str, answer: Outcome) -> Task:
    """Return a task for the named repository, or the machine's, or the last one used here."""
    vault = _vault(answer.name)
    return task_for(action, vault, repository or answer.repository or vault.last_repository())


def task_for(
    action: Action, vault: Vault, given: object, environment: Mapping[str, str] = os.environ
) -> Task:
    """Return a task with a repository, and with all credentials that this computer has for it."""
    try:
        repository, login = app_backups.split(given)
    except ValueError as error:
        raise UserError(f"backup: {error}", kind=ErrorKind.USAGE) from None
    credentials = app_backups.from_environment(repository, environment, _read_secret)
    if file := environment.get(f"{PASSWORD}_FILE"):
        credentials[PASSWORD] = _read_secret(file).strip()
    return Task(
        action=action,
        name=vault.app,
        repository=repository,
        credentials={**credentials, **login},
        keys=vault.keys(repository),
        user=tasks.user(),
    )


def _read_secret(file: str) -> str:
    try:
        return Path(file).read_text()
    except (OSError, UnicodeError) as error:
        raise UserError(f"cannot read the file that a variable of restic names: {error}") from None


def without_temporary_login(task: Task, answers: Sequence[Outcome]) -> Task:
    """Return a task without a login that would expire before the first night.

    Raises :class:`UserError` if a machine has no other one.
    """
    if not (name := app_backups.temporary_login(task.credentials)):
        return task
    known = (task.keys, *(answer.keys for answer in answers))
    if not any(task.repository in app_backups.in_keys(keys) for keys in known):
        lasting = f"set {app_backups.GOOGLE_KEY_FILE} to the key file of a service account"
        raise UserError(
            f"the login in {name} expires, so nightly backups would fail",
            hint=lasting if name.startswith("GOOGLE") else "unset it, and use a permanent key",
            kind=ErrorKind.USAGE,
        )
    password = {key: value for key, value in task.credentials.items() if key == PASSWORD}
    return replace(task, credentials=password)


def open_repository(
    machines: Sequence[Machine],
    answers: Sequence[Outcome],
    task: Task,
    listener: Dialog,
    *,
    may_fail: bool = False,
) -> list[Result]:
    """Let each machine open or create the task's repository. Return the first failure, if any.

    ``answers`` is the result of ``tasks.inspect``. The password is stored here before this returns.
    With ``may_fail``, a machine that has used the repository before only causes a warning.
    """
    vault = _vault(task.name)
    task = without_temporary_login(task, answers)
    keys = dict(task.keys)
    for answer in reversed(answers):
        keys |= answer.keys
    task = replace(task, keys=keys, new_password=secrets.token_urlsafe(24))
    is_newly_kept = False
    for machine, answer in zip(machines, answers, strict=True):
        outcome = answer
        is_known = task.repository in app_backups.in_keys(answer.keys)
        if not is_known or (not task.skip_backup and (task.confirmed or task.credentials)):
            with listener.working(machine.name) as progress:
                outcome = machine.perform(task, progress, listener.note)
        if not outcome.is_good and is_known and may_fail:
            listener.note(f"{machine.name} cannot open the backup repository: {outcome.reason}")
            outcome = answer
        if not outcome.is_good:
            result = Result(machine.name, task.action, outcome)
            listener.done(result)
            return [result]
        credentials = app_backups.in_keys(outcome.keys)[task.repository]
        is_newly_kept |= vault.keep(task.repository, credentials)
        shared = app_backups.as_keys(task.repository, credentials)
        task = replace(task, keys={**task.keys, **shared})
    password = credentials[PASSWORD]
    if task.credentials.get(PASSWORD, password) != password:
        listener.note(f"{PASSWORD} was not used, because {task.name} already has a password")
    new_password = password if password == task.new_password else ""
    if new_password or is_newly_kept:
        listener.password_saved(task.name, vault.password_file, new_password)
    return []
