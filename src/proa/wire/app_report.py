"""The applications in a health report: their revisions, their health and what needs a person."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum

from proa.wire.fleet_map import Share
from proa.wire.text import printable
from proa.wire.words import duration

MAX_EVENTS = 3
_MAX_URLS = 4
_MAX_SENTENCE = 200
_YEAR_3000 = 32_503_680_000
_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")
_URL = re.compile(r"https?://[a-z0-9.-]{1,253}")


class AppHealth(StrEnum):
    """Whether an application works on a machine. The most urgent value comes first."""

    UNHEALTHY = "unhealthy"
    FAILED = "failed"  # no revision was good, so nothing runs
    MISSING = "missing"  # the machine has stopped reporting; only the server uses this
    UNKNOWN = "unknown"
    WAITING = "waiting"  # it is declared, and lacks its secrets or its images
    CHANGING = "changing"
    STARTING = "starting"
    HEALTHY = "healthy"
    MOVED = "moved"  # it has left the machine, which keeps its old data


class WarningKind(StrEnum):
    """What needs a person, even if the application is healthy."""

    BACKUP_FAILED = "backup-failed"
    BACKUP_OVERDUE = "backup-overdue"
    DRILL_FAILED = "drill-failed"
    NOT_DEPLOYED = "not-deployed"  # its entry of proa.apps is not what runs
    UPDATE_FAILED = "update-failed"
    CERTIFICATE = "certificate"
    HUNG = "hung"  # the machine has restarted a service whose check kept failing
    OUT_OF_MEMORY = "out-of-memory"
    JOB_FAILED = "job-failed"
    RAN_TWICE = "ran-twice"  # it has moved, and its old data has changed afterwards


@dataclass(frozen=True)
class AppWarning:
    """Something that needs a person, even if the application is healthy."""

    kind: WarningKind
    text: str


@dataclass(frozen=True)
class AppEvent:
    """Something that has happened and is over, such as a restart or a failed deployment."""

    time: int
    """In seconds since 1970."""
    text: str


@dataclass(frozen=True)
class PassedDrill:
    """The last restore drill that has passed."""

    time: int
    """In seconds since 1970."""
    seconds: int
    """How long it took."""
    omitted: str = ""
    """What it could not check, and why."""

    def describe(self, now: float | None = None) -> str:
        """Return a sentence. With ``now``, it says how long ago the drill was."""
        when = "" if now is None else f" {duration(now - self.time)} ago"
        sentence = f"restore drill passed{when} and took {duration(self.seconds)}"
        if self.omitted:
            return f"{sentence.replace('passed', 'passed in part')}: {self.omitted}"
        return sentence


@dataclass(frozen=True, kw_only=True)
class ReportedApp:
    """An application on one machine."""

    name: str
    revision: int = 0
    """The one that runs, or 0 if none was good."""
    health: AppHealth
    problem: str = ""
    """Why it is not healthy, or ""."""
    urls: tuple[str, ...] = ()
    backed_up: int = 0
    """When its last backup succeeded, in seconds since 1970, or 0."""
    warnings: tuple[AppWarning, ...] = ()
    drill: PassedDrill | None = None
    without_certificate: tuple[str, ...] = ()
    """The domains that have no certificate yet."""
    lacks_backup: bool = False
    """Whether it has data, and no backups are set up."""
    events: tuple[AppEvent, ...] = ()
    """The recent ones, the oldest first."""
    jobs: str = ""
    """The last result and the next time of the scheduled jobs that this machine runs."""
    shares: tuple[Share, ...] = ()

    @property
    def is_down(self) -> bool:
        return is_down(self.health, [warning.kind for warning in self.warnings])

    @property
    def is_calm(self) -> bool:
        return self.health in (AppHealth.HEALTHY, AppHealth.MOVED) and not self.warnings


def is_down(health: str, warnings: Collection[str]) -> bool:
    """Return whether this is an outage. A declaration that has never run is only a warning."""
    if health == AppHealth.FAILED:
        return WarningKind.NOT_DEPLOYED not in warnings
    return health in (AppHealth.UNHEALTHY, AppHealth.MISSING)


def as_row(app: ReportedApp) -> list[object]:
    """Return an application in the form that a report has as JSON."""
    drill = app.drill
    passed = drill and [drill.time, drill.seconds, drill.omitted[:_MAX_SENTENCE]]
    events = [[event.time, event.text[:_MAX_SENTENCE]] for event in app.events[-MAX_EVENTS:]]
    later: list[object] = [passed, app.without_certificate[:_MAX_URLS], app.lacks_backup, events]
    later.append(app.jobs[: 2 * _MAX_SENTENCE])
    shares = app.shares[:_MAX_URLS]
    later.append([[share.service, share.port, share.apps[:_MAX_URLS]] for share in shares])
    while later and not later[-1]:
        later.pop()
    return [
        app.name,
        app.revision,
        app.health,
        app.problem[:_MAX_SENTENCE],
        app.urls[:_MAX_URLS],
        app.backed_up,
        {warning.kind: warning.text[:_MAX_SENTENCE] for warning in app.warnings},
        *later,
    ]


def from_row(row: object) -> ReportedApp:
    """Return the application in an untrusted row, or raise :class:`ValueError`.

    Later releases may add fields, values of the health, and kinds of warnings.
    """
    match row:
        case [
            str(name),
            int(revision),
            str(health),
            str(problem),
            list(urls),
            int(backed_up),
            dict(warnings),
            *later,
        ] if _NAME.fullmatch(name) and 0 <= revision < 1 << 31 and 0 <= backed_up < _YEAR_3000:
            return ReportedApp(
                name=name,
                revision=int(revision),
                health=AppHealth(health) if health in list(AppHealth) else AppHealth.UNKNOWN,
                problem=printable(problem),
                urls=tuple(url for url in urls if isinstance(url, str) and _URL.fullmatch(url)),
                backed_up=int(backed_up),
                warnings=tuple(
                    AppWarning(kind, printable(str(warnings[kind])))
                    for kind in WarningKind
                    if kind in warnings
                ),
                drill=_drill(later),
                without_certificate=_domains(later),
                lacks_backup=later[2:3] == [True],
                events=_events(later),
                jobs=next((printable(text) for text in later[4:5] if isinstance(text, str)), ""),
                shares=_shares(later),
            )
    raise ValueError("invalid application")


def _domains(fields: list[object]) -> tuple[str, ...]:
    match fields:
        case [_, list(names), *_]:
            valid = (name for name in names if isinstance(name, str))
            return tuple(name for name in valid if _URL.fullmatch(f"https://{name}"))
    return ()


def _events(fields: list[object]) -> tuple[AppEvent, ...]:
    events = []
    rows = fields[3] if len(fields) > 3 and isinstance(fields[3], list) else []
    for row in rows[-MAX_EVENTS:]:
        match row:
            case [int(time), str(text), *_] if 0 < time < _YEAR_3000:
                events.append(AppEvent(int(time), printable(text[:_MAX_SENTENCE])))
    return tuple(events)


def _shares(fields: list[object]) -> tuple[Share, ...]:
    shares = []
    rows = fields[5] if len(fields) > 5 and isinstance(fields[5], list) else []
    for row in rows[:_MAX_URLS]:
        match row:
            case [str(service), int(port), list(names), *_] if 0 < port < 1 << 16:
                apps = tuple(
                    name for name in names if isinstance(name, str) and _NAME.fullmatch(name)
                )
                shares.append(Share(service=printable(service[:100]), port=int(port), apps=apps))
    return tuple(shares)


def _drill(fields: list[object]) -> PassedDrill | None:
    match fields:
        case [[int(time), int(seconds), str(omitted), *_], *_]:
            if 0 < time < _YEAR_3000 and 0 <= seconds < 1 << 31:
                return PassedDrill(int(time), int(seconds), printable(omitted))
    return None
