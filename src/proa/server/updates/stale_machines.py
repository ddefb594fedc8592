"""Delete the records of machines that have been missing for a long time."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from datetime import datetime, timedelta

from sqlalchemy import Connection

from proa.server.model import Machine, RolloutState, Stage
from proa.server.store import activity, machines
from proa.server.updates import wave_assignment, waves
from proa.wire.words import count

LONG_ABSENCE = timedelta(days=30)
SHORT_ABSENCE = timedelta(days=3)
SHORT_LIFE = timedelta(days=1)
"""A machine that has reported for less than this is forgotten after the short absence."""

AT_ONCE = 2000


def due(db: Connection, seconds: int) -> list[Machine]:
    """Return up to ``AT_ONCE`` stale machines. This reads all machines that are long missing."""
    return list(itertools.islice(_due(db, seconds), AT_ONCE))


def forget(db: Connection, gone: list[Machine], actor: str, now: datetime) -> None:
    """Delete stale machines, except those that have changed since they were read."""
    stored = machines.get(db, [machine.machine_id for machine in gone])
    unchanged = [machine for machine in gone if stored.get(machine.machine_id) == machine]
    for machine in unchanged:
        machines.remove(db, machine)
    if unchanged:
        names = ", ".join(machine.name for machine in unchanged[:3])
        text = f"forgot {count(len(unchanged))} that had been gone for days, such as {names}"
        activity.add(db, "machine", "machines", text, actor, now)


def _due(db: Connection, seconds: int) -> Iterator[Machine]:
    sources = wave_assignment.update_sources(db)
    for bucket in machines.buckets(db):
        if not bucket.missing:
            continue
        rollout = (sources.get(bucket.group_name) or wave_assignment.UpdateSource()).current
        is_halted = rollout is not None and rollout.state in (
            RolloutState.PAUSED,
            RolloutState.STOPPED,
        )
        if rollout and is_halted and waves.stage_of(bucket, rollout) in (Stage.BAD, *waves.DOUBTS):
            continue  # a pause must not end because its reason was forgotten
        for machine in machines.gone(db, bucket, seconds - int(SHORT_ABSENCE.total_seconds())):
            if _has_lived_briefly(machine) or seconds - machine.due > LONG_ABSENCE.total_seconds():
                yield machine


def _has_lived_briefly(machine: Machine) -> bool:
    first_seen = datetime.fromisoformat(machine.first_seen)
    return datetime.fromisoformat(machine.last_seen) - first_seen < SHORT_LIFE
