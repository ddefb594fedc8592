"""``proa.apps``: Compose applications, as `proa deploy` runs them."""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import Any

from proa.machine.apps.declaration import COMPOSE_FILE, Declaration
from proa.machine.cloudconfig.document.parse import Table
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, Type
from proa.machine.cloudconfig.document.types import (
    FILLED,
    FLAG,
    TEXT,
    TEXT_OR_EMPTY,
    accepts,
    list_of,
    mapping_of,
    matching,
    parsed,
    table,
    words_of,
)
from proa.machine.cloudconfig.keys import compose_file
from proa.wire import app_backups, app_settings
from proa.wire.apps import NAME
from proa.wire.errors import UserError

_NOT_SETTINGS = ("name", "compose", "files", "secrets")


@parsed
def _relative(text: str) -> str:
    path = PurePosixPath(text)
    is_valid = text.isprintable() and all(len(part.encode()) <= 255 for part in path.parts)
    if path.is_absolute() or ".." in path.parts or not path.parts or not is_valid:
        raise ValueError("is not a path in the directory of the Compose file, like config/app.ini")
    return str(path)


@accepts(_relative)
def _secret(value: Value) -> str | None:
    if "=" in value.word:  # not repeated in the message
        value.reject("only names files, such as .env; their content arrives over SSH")
        return None
    return _relative.read(value)


@accepts(TEXT)
def _repository(value: Value) -> str | None:
    try:
        has_login = bool(app_backups.split(value.word)[1])
    except ValueError as error:
        value.reject(f"is not valid: {error}")
        return None
    if has_login:  # not repeated in the message
        value.reject("must have no login; `proa apps backup` sends credentials over SSH")
        return None
    return TEXT.read(value)


def _compose(value: Value) -> str | None:
    if isinstance(value.node, Table):
        value.reject('must be the text of the Compose file; write "compose: |"')
        return None
    return FILLED.read(value)


def _setting[T](key: str, form: Type[T]) -> Type[T]:
    """Accept what this key of ``x-proa`` accepts."""

    def check(value: Value, setting: T) -> T | None:
        try:
            app_settings.read({key: setting})
        except UserError as error:
            value.reject(f"is not valid: {error.message.removeprefix(f'{key}: ')}")
            return None
        return setting

    return form.then(check)


class AppKeys(Section):
    name = Key(
        matching(NAME.pattern, "up to 50 lowercase letters, digits, - or _"),
        "",
        "the name of the application",
        required=True,
    )
    compose = Key(Type(_compose, *TEXT.forms), "", "the text of the Compose file", required=True)
    files = Key(
        mapping_of(_relative, TEXT_OR_EMPTY),
        (),
        "files that the Compose file uses, as `PATH: content`. Those that begin with `#!` are"
        " executable",
    )
    secrets = Key(
        list_of(_secret, single=True),
        (),
        "paths of files, such as `.env`, that you [send over SSH](apps.md#declared-applications)",
    )
    domain = Key(
        _setting("domain", words_of(TEXT)),
        None,
        "its domain names. This key and the next ones override"
        " [those of `x-proa`](apps.md#settings)",
        mistaken=("domains",),
    )
    check = Key(_setting("check", TEXT), None, "URL path of the health check, such as `/health`")
    beside = Key(FLAG, None, "start new containers beside the old ones")
    timeout = Key(_setting("timeout", TEXT), None, "how long a start may take, such as `10m`")
    job_timeout = Key(_setting("job_timeout", TEXT), None, "how long a job may take, such as `10m`")
    acme_directory = Key(_setting("acme_directory", TEXT), None, "another certificate authority")
    trusted_proxies = Key(
        _setting("trusted_proxies", words_of(TEXT)),
        None,
        "the proxies in front of the machine, such as `cloudflare` or `203.0.113.0/24`",
    )
    auto_update = Key(FLAG, None, "deploy new images of its tags in the reboot window")
    backup = Key(_repository, None, "a restic repository, without a password")
    exclude = Key(
        _setting("exclude", list_of(TEXT, single=True)),
        None,
        "volumes and paths that snapshots and backups leave out",
    )
    drill = Key(FLAG, None, "whether a restore drill starts the application")
    env = environment = env_file = Ignored("put .env into files, or list it in secrets")


def _declaration(keys: AppKeys) -> Declaration:
    paths = [COMPOSE_FILE, *dict(keys.files), *keys.secrets]
    directories = {str(parent) for path in paths for parent in PurePosixPath(path).parents}
    for path in dict.fromkeys(paths):
        if paths.count(path) > 1 or path in directories:
            keys.whole.reject(f"uses the path {path} twice")
    settings: dict[str, Any] = {
        key: value for key, value in keys.values().items() if key not in _NOT_SETTINGS
    }
    declaration = Declaration(
        name=keys.name,
        compose=keys.compose,
        files=dict(keys.files),
        secrets=keys.secrets,
        settings=settings,
    )
    for problem in compose_file.problems(declaration):
        keys.at("compose").advise(problem)
    return declaration


@list_of(table(AppKeys, _declaration)).then
def APPS(value: Value, declarations: tuple[Declaration, ...]) -> tuple[Declaration, ...]:
    if len({declaration.name for declaration in declarations}) < len(declarations):
        value.reject("has two items with the same name")
    return declarations
