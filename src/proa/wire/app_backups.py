"""The backups of an application: where they go, which secrets open them, and what they are."""

from __future__ import annotations

import json
import posixpath
import re
import time
import urllib.parse
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum

Credentials = Mapping[str, str]
"""The variables with which restic opens a repository."""

PASSWORD = "RESTIC_PASSWORD"  # noqa: S105
SSH_KEY = "SSH_KEY"
"""The private key for SFTP. It is kept with the variables, and reaches ssh as a file."""

GOOGLE_KEY = "GOOGLE_KEY"
"""The content of a service account's key file, which reaches restic as a file, too."""
GOOGLE_KEY_FILE = "GOOGLE_APPLICATION_CREDENTIALS"

_TEMPORARY = ("AWS_SESSION_TOKEN", "GOOGLE_ACCESS_TOKEN", "OS_AUTH_TOKEN")
_KEY_PREFIX = "backup "
# The variables that restic's manual lists for each kind of repository.
_VARIABLES = {
    "sftp": "",
    "rest": "RESTIC_REST_(USERNAME|PASSWORD)",
    "s3": "AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|SESSION_TOKEN|DEFAULT_REGION)|RESTIC_AWS_.*",
    "b2": "B2_ACCOUNT_(ID|KEY)",
    "azure": "AZURE_(ACCOUNT_(NAME|KEY|SAS)|ENDPOINT_SUFFIX)",
    "gs": "GOOGLE_(PROJECT_ID|ACCESS_TOKEN)",
    "swift": "ST_(AUTH|USER|KEY)|OS_.*",
}
_LOGIN_VARIABLES = {
    "rest": ("RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"),
    "s3": ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
}
_WITH_LOGIN = re.compile(r"(?P<scheme>https?://)?(?P<login>.*)@(?P<rest>[^@]*)")


class Reason(StrEnum):
    """Why a backup or a snapshot was made."""

    NIGHTLY = "nightly"
    MANUAL = "manual"
    DEPLOYMENT = "before-deployment"
    ROLLBACK = "before-rollback"
    RESTORE = "before-restore"
    FAILURE = "after-failure"  # only a snapshot on the machine
    INCONSISTENT = "maybe-inconsistent"  # files have changed while they were read


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """One backup of an application on one machine."""

    id: str
    """Restic's short ID."""
    time: float
    """In seconds since 1970."""
    machine: str
    """The hostname."""
    revision: int
    reason: str
    """A value of :class:`Reason`."""

    def cells(self) -> tuple[str, ...]:
        """Return its row below :data:`HEADINGS`."""
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(self.time))
        return (self.id, when, self.machine, str(self.revision), self.reason.replace("-", " "))


HEADINGS = ("SNAPSHOT", "MADE", "MACHINE", "REVISION", "REASON")


def split(value: object) -> tuple[str, dict[str, str]]:
    """Return a repository's URL without its login, and the login as restic's variables.

    The URL is "" if the value turns backups off. A ValueError never repeats the value.
    """
    text = str(value).strip()
    if value is None or text.lower() in ("", "false", "no", "off"):
        return "", {}
    if not text.isprintable():
        raise ValueError("the repository has a control character")
    if (path := text.removeprefix("local:")).startswith("/"):
        return posixpath.normpath(path), {}
    kind, _, place = text.partition(":")
    if kind not in _VARIABLES or not place.strip("/") or place.startswith("-"):
        kinds = ", ".join(f"{name}:" for name in _VARIABLES)
        raise ValueError(f"a repository is an absolute path on the machine, or begins with {kinds}")
    if kind == "sftp" and re.match(r"(//)?[^/@:]*:[^/@]*@", place):
        raise ValueError("SFTP takes no password; leave it out, and Proa makes an SSH key")
    match = _WITH_LOGIN.fullmatch(place)
    if match is None or kind not in _LOGIN_VARIABLES:
        return text.rstrip("/") if kind in _LOGIN_VARIABLES else text, {}
    user, _, password = match["login"].partition(":")
    login = (urllib.parse.unquote(user), urllib.parse.unquote(password))
    url = f"{kind}:{match['scheme'] or ''}{match['rest']}".rstrip("/")
    return url, dict(zip(_LOGIN_VARIABLES[kind], login, strict=True))


def from_environment(
    repository: str, environment: Mapping[str, str], read: Callable[[str], str]
) -> dict[str, str]:
    """Return the password and those variables that belong to this kind of repository.

    ``read`` returns the content of a file that a variable names.
    """
    pattern = _VARIABLES.get(repository.partition(":")[0], "")
    variables = {
        name: value
        for name, value in environment.items()
        if value and (name == PASSWORD or re.fullmatch(pattern, name))
    }
    if repository.startswith("gs:") and (file := environment.get(GOOGLE_KEY_FILE)):
        variables.pop("GOOGLE_ACCESS_TOKEN", None)
        variables[GOOGLE_KEY] = read(file)
    return variables


def temporary_login(credentials: Credentials) -> str:
    """Return the name of the variable that makes a login expire within hours, or ""."""
    return next((name for name in _TEMPORARY if name in credentials), "")


def as_keys(repository: str, credentials: Credentials) -> dict[str, str]:
    """Return credentials in the form of an application's keys."""
    return {_KEY_PREFIX + repository: json.dumps(dict(credentials), sort_keys=True)}


def in_keys(keys: Mapping[str, str]) -> dict[str, Credentials]:
    """Return the credentials among an application's keys, by repository."""
    return {
        name.removeprefix(_KEY_PREFIX): json.loads(value)
        for name, value in keys.items()
        if name.startswith(_KEY_PREFIX)
    }
