"""Give machines the credentials for an application's backups, and keep them on this computer.

``backups/APP.password`` has the password alone, for the owner and for ``restic --password-file``.
``backups/APP.json`` has the repositories with all credentials, so that an empty machine needs no
more than the application's name.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from proa import paths
from proa.deploy import rolling
from proa.deploy.rolling import Listener, Result
from proa.progress import Report, ignore
from proa.ssh.machines import Machine
from proa.wire import app_backups
from proa.wire.app_backups import PASSWORD
from proa.wire.apps import Action, Outcome, Task
from proa.wire.errors import ErrorKind, UserError


@dataclass(frozen=True)
class Vault:
    """The credentials of an application's backups on this computer."""

    home: Path
    app: str

    @property
    def password_file(self) -> Path:
        return self.home / "backups" / f"{self.app}.password"

    @property
    def _file(self) -> Path:
        return self.password_file.with_suffix(".json")

    def last_repository(self) -> str:
        return next(reversed(_read(self._file)), "")

    def keys(self, repository: str) -> dict[str, str]:
        """Return the credentials for a repository, which another application may have used first.

        For a new repository, that is only the application's password.
        """
        for file in (self._file, *paths.glob(self._file.parent, "*.json")):
            if credentials := _read(file).get(repository):
                return app_backups.as_keys(repository, credentials)
        if paths.exists(self.password_file):
            return app_backups.as_keys("", {PASSWORD: self.password_file.read_text().strip()})
        return {}

    def keep(self, repository: str, credentials: Mapping[str, str]) -> bool:
        """Store what has opened a repository. Return whether its password is new here."""
        known = _read(self._file)
        known.pop(repository, None)
        _write(self._file, json.dumps({**known, repository: dict(credentials)}, indent=1))
        text = f"{credentials[PASSWORD]}\n"
        if paths.exists(self.password_file):
            earlier = self.password_file.read_text()
            if earlier == text:
                return False
            _write(Path(f"{self.password_file}.{time.time_ns()}"), earlier)  # none is ever lost
        _write(self.password_file, text)
        return True


def _read(file: Path) -> dict[str, dict[str, str]]:
    try:
        return dict(json.loads(file.read_text()))
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError):
        hint = f"move it away; the password is also in {file.with_suffix('.password')}"
        raise UserError(f"{file} is damaged", hint=hint) from None


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as stream:
        stream.write(text)
        stream.flush()
        os.fsync(descriptor)
    temporary.replace(file)


@dataclass(frozen=True)
class Opened:
    """A repository that the machines can use."""

    repository: str
    is_newly_kept: bool
    """Whether this computer has just stored its password."""
    new_password: str = field(default="", repr=False)
    """The password, if this computer has just made it."""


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
        user=rolling.user(),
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


def inspect(machines: Sequence[Machine], app: str, note: Report) -> list[Outcome]:
    """Return each machine's repository and keys."""
    question = Task(action=Action.INSPECT, name=app)
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda m: m.perform(question, ignore, note), machines))
    for machine, answer in zip(machines, answers, strict=True):
        if not answer.is_good:
            raise UserError(f"{machine.name}: {answer.reason}", hint=answer.hint or None)
    return answers


def open_repository(
    machines: Sequence[Machine],
    answers: Sequence[Outcome],
    task: Task,
    vault: Vault,
    listener: Listener,
    *,
    may_fail: bool = False,
) -> Opened | Result:
    """Let each machine open or create the task's repository. Return the first failure, if any.

    ``answers`` is the result of :func:`inspect`. The password is stored here before this returns.
    With ``may_fail``, a machine that has used the repository before only causes a warning.
    """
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
            return result
        credentials = app_backups.in_keys(outcome.keys)[task.repository]
        is_newly_kept |= vault.keep(task.repository, credentials)
        shared = app_backups.as_keys(task.repository, credentials)
        task = replace(task, keys={**task.keys, **shared})
    password = credentials[PASSWORD]
    if task.credentials.get(PASSWORD, password) != password:
        listener.note(f"{PASSWORD} was not used, because {task.name} already has a password")
    return Opened(task.repository, is_newly_kept, password if password == task.new_password else "")
