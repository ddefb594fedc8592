"""What a machine has done about a declaration, and what it does next. The decision is pure."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from enum import Enum, StrEnum, auto

from proa.machine.apps.store import App
from proa.machine.system import disk
from proa.wire.apps import known_fields

FILE = "declared.json"


class Status(StrEnum):
    """How far a declaration is."""

    DONE = "done"
    WAITING = "waiting"  # for its secrets
    INTERRUPTED = "interrupted"  # by an outage or a power cut, or still in progress
    REFUSED = "refused"  # before anything changed
    BAD = "bad"
    INCONCLUSIVE = "inconclusive"


@dataclass(frozen=True, kw_only=True)
class DeclaredState:
    """What was done about the last declaration of an application."""

    fingerprint: str = ""
    """That of the declaration, or "" if there is none."""
    status: Status = Status.DONE
    reason: str = ""
    """Why it is not done. This text has no secrets."""
    revision: int = 0
    """The revision that ran at that time."""
    trial: float = 0
    """When the configuration on trial began that has brought the declaration, or 0."""
    fingerprint_before: str = ""
    status_before: Status = Status.DONE
    reason_before: str = ""
    revision_before: int = 0
    """What returns if that trial is undone."""


class Step(Enum):
    """What a machine does about a declaration."""

    NOTHING = auto()
    APPLY = auto()
    STOP = auto()
    UNDO = auto()  # return to what ran before the configuration on trial
    GIVE_UP = auto()  # the owner has deployed or rolled back since, which must stay


def next_step(progress: DeclaredState, fingerprint: str, running: int, undone_trial: float) -> Step:
    """Return what to do if the declaration has this ``fingerprint``, or is gone with "".

    ``running`` is the current revision. ``undone_trial`` is the last configuration that was undone.
    """
    if fingerprint != progress.fingerprint:
        is_undone = progress.trial != 0 and progress.trial == undone_trial
        if is_undone and fingerprint == progress.fingerprint_before:
            return Step.UNDO
        return Step.APPLY if fingerprint else Step.STOP
    if progress.status is Status.DONE:
        return Step.NOTHING
    if running != progress.revision:
        return Step.GIVE_UP
    if progress.status in (Status.BAD, Status.INCONCLUSIVE):
        return Step.NOTHING
    return Step.APPLY if fingerprint else Step.STOP


def read(app: App) -> DeclaredState:
    """Return what was done about an application's declaration."""
    values = known_fields(DeclaredState, json.loads(disk.read(app.directory / FILE) or "{}"))
    for name in ("status", "status_before"):
        values[name] = Status(values.get(name, Status.DONE))
    return DeclaredState(**values)


def save(app: App, progress: DeclaredState) -> None:
    if not (app.directory / "state.json").exists():
        app.change_state()  # so that the machine lists it
    app.write(FILE, json.dumps(asdict(progress)))


def problem(app: App) -> str:
    """Return why the declaration is not what runs, or "". The text has no secrets."""
    progress = read(app)
    if progress.revision != app.state().current:
        return ""
    is_unfinished = progress.status is Status.INTERRUPTED and progress.fingerprint != ""
    return progress.reason or ("the deployment has not finished" if is_unfinished else "")


def is_waiting(app: App) -> bool:
    """Return whether a declaration waits for its secrets, or for the end of an outage."""
    return read(app).status in (Status.WAITING, Status.INTERRUPTED)


def is_stopped(app: App) -> bool:
    """Return whether an application does not run because its entry was removed."""
    if not (app.directory / FILE).exists():
        return False
    progress = read(app)
    state = app.state()
    return not (progress.fingerprint or state.current or state.trial)
