"""Restic's snapshots of an application, and which of them to restore or to delete.

Restic's *host* is the name of the application, which outlasts any machine. Tags say the rest.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from proa.machine.apps.backup import restic
from proa.machine.apps.backup.restic import Repository
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App
from proa.wire.app_backups import Reason, Snapshot

MAIN = "proa"
PART = "proa-part"
"""The first tag of each kind of snapshot."""

_UNFINISHED_SECONDS = 24 * 3600  # so long, a part may belong to a backup that still runs


@dataclass(frozen=True, kw_only=True)
class Stored:
    """A main snapshot or a part."""

    id: str
    time: float
    is_part: bool = False
    tags: Mapping[str, str]
    """Those of the form NAME=VALUE."""

    @property
    def machine_id(self) -> str:
        return self.tags.get("machine-id", "")

    @property
    def is_doubtful(self) -> bool:
        return self.tags.get("reason") == Reason.INCONSISTENT

    @property
    def parts(self) -> list[str]:
        return [part for part in self.tags.get("parts", "").split("+") if part]

    def view(self) -> Snapshot:
        return Snapshot(
            id=self.id[:8],
            time=self.time,
            machine=self.tags.get("machine", ""),
            revision=int(self.tags.get("revision", 0)),
            reason=self.tags.get("reason", ""),
        )


def options(app: str, kind: str, tags: Mapping[str, object]) -> list[str]:
    """Return the options that give a snapshot these tags, or that select it by them."""
    words = (f"{name}={value}".replace(",", "") for name, value in tags.items() if value)
    return [f"--host={app}", f"--tag={','.join((kind, *words))}"]


def part_options(app: App, **tags: str) -> list[str]:
    """Return the options for a new part."""
    return options(app.name, PART, {"machine-id": restic.machine_id(app.system), **tags})


def read(repository: Repository) -> list[Stored]:
    """Return the application's snapshots from all machines, the oldest first."""
    selection = (f"--host={repository.app.name}", f"--tag={MAIN}", f"--tag={PART}")
    snapshots = [
        Stored(
            id=entry["id"],
            time=datetime.fromisoformat(entry["time"]).timestamp(),
            is_part=PART in entry["tags"],
            tags=dict(tag.split("=", 1) for tag in entry["tags"] if "=" in tag),
        )
        for entry in json.loads(repository.read("snapshots", "--json", *selection))
    ]
    return sorted(snapshots, key=lambda snapshot: snapshot.time)


def backups(stored: Iterable[Stored], machine_id: str = "") -> list[Stored]:
    """Return the main snapshots of one machine, or of all."""
    mains = (snapshot for snapshot in stored if not snapshot.is_part)
    return [snapshot for snapshot in mains if machine_id in ("", snapshot.machine_id)]


def usable(mains: Sequence[Stored]) -> list[Stored]:
    """Return the backups that may be chosen by default. Doubtful ones count only without others."""
    regular = [entry for entry in mains if entry.tags.get("reason") != Reason.RESTORE]
    return [entry for entry in regular if not entry.is_doubtful] or regular


def superseded(stored: Sequence[Stored], machine_id: str) -> list[str]:
    """Return the IDs of a machine's doubtful backups that are older than a good one."""
    own = backups(stored, machine_id)
    last_good = max((entry.time for entry in own if not entry.is_doubtful), default=0)
    return [entry.id for entry in own if entry.is_doubtful and entry.time < last_good]


def named(stored: Sequence[Stored], prefix: str) -> Stored:
    """Return the backup whose ID begins like this."""
    matching = [snapshot for snapshot in backups(stored) if snapshot.id.startswith(prefix)]
    if len(matching) != 1:
        problem = "several backups begin with" if matching else "there is no backup"
        raise AppError(f"{problem} {prefix!r}", hint="`proa apps backup APP --list` shows them")
    return matching[0]


def newest(stored: Sequence[Stored], machine_id: str, hostname: str) -> Stored:
    """Return the backup that a machine restores if the owner names none.

    That is its own last one, or else that of the only machine that it can be replacing.
    """
    choosable = usable(backups(stored))
    last = {snapshot.machine_id: snapshot for snapshot in choosable}
    if not last:
        raise AppError("the repository has no backup of this application", hint="check its name")
    if machine_id in last:
        return last[machine_id]
    # A machine to which the application has returned has a first backup for each predecessor.
    first = {(entry.machine_id, entry.tags.get("replaces")): entry for entry in reversed(choosable)}
    # A machine that still made backups after its data was restored elsewhere was only copied.
    candidates = [
        snapshot
        for snapshot in last.values()
        if not any(
            successor.tags.get("replaces") == snapshot.machine_id and successor.time > snapshot.time
            for successor in first.values()
        )
    ]
    namesakes = [snapshot for snapshot in candidates if snapshot.tags.get("machine") == hostname]
    for choices in (candidates, namesakes):
        if len(choices) == 1:
            return choices[0]
    lines = ("  ".join(snapshot.view().cells()) for snapshot in candidates)
    raise AppError(
        "the repository has backups of several machines",
        hint="choose one with --snapshot",
        output="\n".join(lines),
    )


def unused_parts(stored: Sequence[Stored], machine_id: str, now: float) -> list[str]:
    """Return the IDs of a machine's parts that no backup needs."""
    needed = {part for snapshot in backups(stored) for part in snapshot.parts}
    return [
        snapshot.id
        for snapshot in stored
        if snapshot.is_part and snapshot.machine_id == machine_id and snapshot.id not in needed
        if now - snapshot.time > _UNFINISHED_SECONDS
    ]
