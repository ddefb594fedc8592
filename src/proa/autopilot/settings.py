"""Read ``autopilot.toml``."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Annotated, Any, Literal

import pydantic
from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, ValidationInfo

from proa.autopilot import apps
from proa.autopilot.state import UpdateKind
from proa.factory import digest, memory, recipe, toml
from proa.server.model import Rules
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import CHANNEL_NAME
from proa.wire.text import plain, printable

FILE = "autopilot.toml"
EXAMPLE = """\
# How `proa autopilot` turns Debian's updates into releases. Paths are relative to this file.

recipe = "recipe.toml"
channel = "stable"

# Updates that start a release at once: "security" (fixes that need no reboot), "reboot" (fixes that
# need one, such as kernels) and "other". The rest waits for the weekly release. Times are in UTC.
at_once = ["security"]
weekly = "Tue 06:00"

# Which vulnerabilities an update fixes: "debian" for Debian's security tracker, a URL or a file.
tracker = "debian"

[test]
# The test machine's containers and health checks. What does not run there is not tested.
# Without these keys, a fleet's first machine tests copies of what `proa deploy` has sent.
# apps = ["shop/compose.yaml"]
# config = "test.yaml"

[rollout]
# canaries = ["web-1"]
# healthy_for = "15m"
"""

_DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_MAX_BYTES = 1 << 20


@dataclass(frozen=True)
class Weekly:
    """A time in every week."""

    day: int
    """From 0 for Monday."""
    minute: int
    """Since midnight in UTC."""

    def after(self, moment: datetime) -> datetime:
        """Return the first such time after ``moment``."""
        monday = moment.replace(hour=0, minute=0, second=0, microsecond=0)
        monday -= timedelta(days=moment.weekday())
        start = monday + timedelta(days=self.day, minutes=self.minute)
        return start if start > moment else start + timedelta(weeks=1)


def _weekly(text: object) -> Weekly:
    words = plain(str(text)).strip().lower()
    match = re.fullmatch(r"([a-z]{3,}) +([01]?[0-9]|2[0-3]):([0-5][0-9])", words)
    days = [number for number, day in enumerate(_DAYS) if match and day.startswith(match[1])]
    if not match or not days:
        raise ValueError('write a day and a time in UTC, like "Tue 06:00"')
    return Weekly(day=days[0], minute=60 * int(match[2]) + int(match[3]))


def _seconds(text: object) -> int:
    if not (match := re.fullmatch(r"([0-9]{1,4})([smhd])", plain(str(text)).strip())):
        raise ValueError('write a duration like "90s", "15m" or "2h"')
    return int(match[1]) * _SECONDS[match[2]]


def _channel(name: str) -> str:
    if not CHANNEL_NAME.fullmatch(name):
        raise ValueError(f"{name!r} cannot name a channel")
    return name


def _existing(path: Path, info: ValidationInfo) -> Path:
    resolved: Path = (info.context or Path()) / path
    if info.field_name == "file" and resolved.is_dir():  # a Compose project
        return resolved
    is_directory = info.field_name == "files"
    if not (resolved.is_dir() if is_directory else resolved.is_file()):
        raise ValueError(f"{resolved} is not a {'directory' if is_directory else 'file'}")
    return resolved


def _tracker(source: str, info: ValidationInfo) -> str:
    is_file = source not in ("", "debian") and "://" not in source
    return str((info.context or Path()) / source) if is_file else source


def _default_memory() -> int:
    """Return 1 GiB, or what QEMU, the test server and the autopilot leave of a small host."""
    return max(512, min(1024, (memory.limit() >> 20) - 600))


def _as_list(value: object) -> object:
    return [value] if isinstance(value, str) else value


def _as_app(value: object) -> object:
    return {"file": value} if isinstance(value, str) else value


_Existing = Annotated[Path, AfterValidator(_existing)]


class _Table(pydantic.BaseModel, frozen=True, extra="forbid"):
    pass


class AppSettings(_Table, frozen=True):
    """An entry of ``test.apps``: the arguments of ``proa deploy``."""

    file: _Existing
    """A Compose file, or its directory."""
    overrides: tuple[_Existing, ...] = ()
    """More Compose files, for example with other passwords."""
    name: str = ""
    profiles: tuple[str, ...] = ()
    domain: Annotated[tuple[str, ...], BeforeValidator(_as_list)] = ()
    check: str = ""
    timeout: str = ""


class MachineSettings(_Table, frozen=True):
    """The table ``[test]``, which describes the test machine."""

    config: _Existing | None = None
    """The cloud-config to apply."""
    files: _Existing | None = None
    """A directory whose files are copied to the machine before that."""
    apps: tuple[Annotated[AppSettings, BeforeValidator(_as_app)], ...] = ()
    """The applications to deploy after that."""
    network: bool = False
    """Whether these applications may connect to other hosts."""
    machine: Literal["auto", "qemu"] = "auto"
    memory: int = Field(default_factory=_default_memory, ge=512, le=1 << 20)
    """In MiB."""
    versions: int = Field(default=4, ge=1, le=100)
    """How many of the fleet's versions to test from."""


class RolloutSettings(_Table, frozen=True):
    """The options of ``proa rollout start``."""

    canaries: tuple[str, ...] = ()
    waves: tuple[Annotated[int, Field(ge=1)], ...] = ()
    approve_waves: tuple[Annotated[int, Field(ge=2)], ...] = ()
    healthy_for: Annotated[int, BeforeValidator(_seconds)] = Rules().healthy_seconds

    def rules(self) -> Rules:
        return Rules(
            healthy_seconds=self.healthy_for,
            sizes=self.waves,
            approvals=self.approve_waves,
            canaries=self.canaries,
        )


class Settings(_Table, frozen=True):
    """The content of ``autopilot.toml``, with absolute paths."""

    recipe: _Existing = Field(Path("recipe.toml"), validate_default=True)
    channel: Annotated[str, AfterValidator(_channel)] = "stable"
    extensions: tuple[str, ...] = ()
    at_once: tuple[UpdateKind, ...] = (UpdateKind.SECURITY,)
    weekly: Annotated[Weekly, PlainValidator(_weekly)] = Weekly(day=1, minute=6 * 60)
    tracker: Annotated[str, AfterValidator(_tracker)] = ""
    test: MachineSettings = MachineSettings()
    rollout: RolloutSettings = RolloutSettings()

    def build_fingerprint(self) -> str:
        """Return a hash of what builds depend on, besides the packages."""
        parts = [repr(recipe.load(self.recipe)), *self.extensions]
        return hashlib.sha256(repr(parts).encode()).hexdigest()

    def fingerprint(self) -> str:
        """Return a hash of what builds and tests depend on, besides the packages."""
        parts = [self.build_fingerprint(), self.test.machine]
        if self.test.config:
            parts.append(digest.of_file(self.test.config))
        if self.test.files:
            parts.append(digest.of_tree(self.test.files))
        parts += map(apps.fingerprint, self.test.apps)
        if self.test.apps:
            parts.append(apps.isolation(self.test).name)
        return hashlib.sha256(repr(parts).encode()).hexdigest()


def load(file: Path) -> Settings:
    """Return the settings in a file, or raise :class:`UserError`."""
    try:
        with file.open("rb") as stream:
            data = stream.read(_MAX_BYTES + 1)
    except FileNotFoundError:
        hint = "Create it with `proa init`, or name another file with --config."
        raise UserError(f"{file} does not exist", hint=hint, kind=ErrorKind.USAGE) from None
    if len(data) > _MAX_BYTES:
        raise UserError(f"{file} is larger than 1 MiB", kind=ErrorKind.USAGE)
    text = toml.text_of(data)
    try:
        return Settings.model_validate(toml.parse(text), context=file.absolute().parent)
    except pydantic.ValidationError as error:
        problems = "\n  ".join(_located(problem, text) for problem in error.errors())
        raise UserError(f"{file} is invalid:\n  {problems}", kind=ErrorKind.USAGE) from None
    except ValueError as error:
        raise UserError(f"{file} is not valid TOML: {error}", kind=ErrorKind.USAGE) from None


_TABLES: dict[str, type[_Table]] = {
    "": Settings,
    "test": MachineSettings,
    "rollout": RolloutSettings,
    "apps": AppSettings,
}


def _located(error: Any, text: str) -> str:
    """Describe one of pydantic's errors with its line and its key."""
    names = [part for part in error["loc"] if isinstance(part, str)]
    key = names[-1]
    table = names[-2] if len(names) > 1 else ""
    is_table = isinstance(error["input"], dict) and error["type"] == "extra_forbidden"
    line = toml.line_of(text, ".".join(names), "") if is_table else toml.line_of(text, table, key)
    if table == "apps":  # an entry is a table with a header, or in a list
        line = max(toml.line_of(text, "test.apps", key), toml.line_of(text, "test", "apps"))
    problem = _problem(error, table, key)
    if odd := toml.odd_character(str(error["input"])):
        problem += f"; {odd}"
    return printable(f"line {line}: {'.'.join(names)}: {problem}")


def _problem(error: Any, table: str, key: str) -> str:
    match error["type"]:
        case "extra_forbidden":
            for name, model in _TABLES.items():
                if key in model.model_fields and "apps" not in (name, table):
                    return f"belongs below [{name}]" if name else "belongs above the first table"
            kind = "table" if isinstance(error["input"], dict) else "key"
            return toml.unknown(kind, key, list(_TABLES[table].model_fields))
        case "tuple_type":
            return "must be a list"
        case "model_type":
            return "must be a table"
    return str(error["msg"]).removeprefix("Value error, ").replace("Input should be", "must be")
