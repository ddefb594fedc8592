"""Find the credentials that open a repository, and keep them with the application's keys.

Credentials are kept only after they have worked, and those that still work are not replaced.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from proa.machine.apps import store
from proa.machine.apps.backup import record
from proa.machine.apps.backup.restic import Repository, ResticError, Status
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.store import App
from proa.wire import app_backups
from proa.wire.app_backups import PASSWORD, SSH_KEY, Credentials
from proa.wire.apps import Task

_OWN_SSH_KEY = "backup-ssh"


def stored(app: App, url: str) -> Repository:
    """Return a repository with the credentials that have opened it before."""
    credentials = app_backups.in_keys(app.keys()).get(url)
    if credentials is None:
        hint = f"run `proa apps backup {app.name}` on your computer, which makes and keeps one"
        raise AppError("it has no password yet", hint=hint)
    return Repository(app, url, credentials)


def is_known(app: App, url: str) -> bool:
    return url in app_backups.in_keys(app.keys())


def connect(app: App, task: Task, reporter: Reporter, *, for_writing: bool) -> Repository:
    """Open the repository of a task, or else that of the application."""
    url = task.repository or record.read(app).repository
    if not url:
        hint = "name their repository with --from, or turn them on with `proa deploy --backup`"
        raise AppError(f"this machine knows no backups of {app.name}", hint=hint)
    reporter.progress("opening the backup repository")
    passwords = _passwords(app, task, url)
    if not passwords:
        raise AppError("the repository's password is unknown", hint=f"set {PASSWORD}")
    # A repository that has vanished may be on a disk that is not mounted.
    may_create = for_writing and (task.confirmed or not is_known(app, url))
    failures = []
    for login in _logins(app, task, url):
        choices = [Repository(app, url, {**login, PASSWORD: password}) for password in passwords]
        try:
            repository = _open(choices, writable=for_writing, may_create=may_create)
        except ResticError as error:
            error.hint = _hint(app, url, login, error.status, for_writing=for_writing)
            failures.append(error)
        else:
            app.add_keys(app_backups.as_keys(url, repository.credentials))
            return repository
    raise next((error for error in failures if error.status == Status.WRONG_PASSWORD), failures[-1])


def _open(choices: Sequence[Repository], *, writable: bool, may_create: bool) -> Repository:
    """Return the first choice whose password is right. A new repository gets the first of all."""
    for repository in choices:
        try:
            repository.check(writable=writable)
        except ResticError as error:
            if error.status == Status.WRONG_PASSWORD and repository is not choices[-1]:
                continue
            if error.status != Status.MISSING or not may_create:
                raise
            # If this is interrupted, the repository must not be left with a lost password.
            password = {PASSWORD: repository.credentials[PASSWORD]}
            repository.app.add_keys(app_backups.as_keys("", password))
            repository.create()
        break
    return repository


def _known(app: App, task: Task, url: str) -> list[Credentials]:
    """Return what this machine, and then the other machines or the workstation, have used."""
    candidates = (app_backups.in_keys(keys).get(url) for keys in (app.keys(), task.keys))
    return [credentials for credentials in candidates if credentials is not None]


def _passwords(app: App, task: Task, url: str) -> list[str]:
    """Return the passwords to try. Those that the application already has come first."""
    neighbours = (app_backups.in_keys(other.keys()) for other in store.all_apps(app.system))
    sources: Iterable[Credentials] = (
        *_known(app, task, url),
        *reversed(app_backups.in_keys(app.keys()).values()),
        *reversed(app_backups.in_keys(task.keys).values()),
        task.credentials,
        *(credentials[url] for credentials in neighbours if url in credentials),
        {PASSWORD: task.new_password},
    )
    return list(dict.fromkeys(filter(None, (source.get(PASSWORD) for source in sources))))


def _logins(app: App, task: Task, url: str) -> list[Credentials]:
    """Return the credentials to try, without the repository's password."""
    logins = [_without_password(credentials) for credentials in _known(app, task, url)]
    from_task = _without_password(task.credentials)
    if url.startswith("sftp:"):
        if not logins or _OWN_SSH_KEY in app.keys():  # noqa: SIM118 (no dict)
            logins.append({SSH_KEY: _ssh_key(app)})
    elif from_task and task.confirmed:
        logins = [from_task]
    elif from_task or not logins:
        logins.append(from_task)
    return [login for number, login in enumerate(logins) if login not in logins[:number]]


def _without_password(credentials: Credentials) -> Credentials:
    return {name: value for name, value in credentials.items() if name != PASSWORD}


def _ssh_key(app: App) -> str:
    """Return the application's private key for SFTP, which is created if it has none."""
    if _OWN_SSH_KEY not in app.keys():  # noqa: SIM118 (no dict)
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "key")
            options = ("-q", "-t", "ed25519", "-N", "", "-C", f"proa-backup-{app.name}")
            app.system.output("ssh-keygen", *options, "-f", str(file))
            app.add_keys({_OWN_SSH_KEY: file.read_text()})
    return app.keys()[_OWN_SSH_KEY]


def _hint(app: App, url: str, login: Credentials, status: int, *, for_writing: bool) -> str:
    if status == Status.WRONG_PASSWORD:
        other = ", or choose a new repository" if for_writing else ""
        return f"set {PASSWORD} to the password of {url}{other}"
    if status == Status.MISSING:
        again = "; `proa deploy --backup` creates it again" if for_writing else ""
        return f"check {url}{again}"
    if SSH_KEY in login:
        with tempfile.NamedTemporaryFile("w") as file:
            file.write(login[SSH_KEY])
            file.flush()
            public = app.system.output("ssh-keygen", "-y", "-f", file.name).strip()
        return (
            f"check {url}. If the login was denied, add this line to .ssh/authorized_keys there,"
            f" and run the command again:\nrestrict {public}"
        )
    if url.startswith("/"):
        return f"check {url} on the machine"
    if status == Status.FULL:
        return f"free space in {url}"
    return f"check {url}, and set restic's variables for a lasting login in your shell"
