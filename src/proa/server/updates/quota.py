"""Limit what the server stores about pending machines, because anybody can invent them.

A machine that does not fit is still answered, and can still enrol. What was stored before a limit
was reached stays. ``docs/reference/guards.md`` lists the limits.
"""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from functools import cached_property
from typing import Any

from sqlalchemy import Connection

from proa.server.model import Bucket, Machine, Trust
from proa.server.repository.catalogue import Catalogue
from proa.server.store import activity, events, machines, pending

MAX_MACHINES = 5000
MAX_BUCKETS = 500
MAX_UNKNOWN_BUCKETS = 100
"""How many of those buckets may have an unknown group or version."""
MAX_EVENT_BYTES = 8_000_000
MAX_REPORTS = 5000
"""How many entries pending machines may have in the activity log."""

_EVENTS_AT_ONCE = 8
_MACHINES_AT_ONCE = 16
# In bytes.
_MAX_ID = 128
_MAX_RECORD = 800
_FIELD_LIMITS = (256, 128, 64, 48)
_MAX_NAME = 80
_MAX_REASON = 600
_TEXTS = [
    name
    for name, default in Machine._field_defaults.items()
    if type(default) is str and name not in ("machine_id", "pin", "sort_name")
]
_texts_of = operator.attrgetter(*_TEXTS)


class Quota:
    """Decides which records of pending machines one transaction stores."""

    def __init__(self, db: Connection, catalogue: Catalogue, groups: Collection[str]) -> None:
        self._db = db
        self._catalogue = catalogue
        self._groups = groups

    def admit(self, before: Machine | None, after: Machine) -> Machine | None:
        """Return what to store about a machine, or None if there is no room for it."""
        if after.trust is not Trust.PENDING:
            return after
        after = _shortened(after)
        if before is None:
            has_room = self._buckets.total() < MAX_MACHINES and self._has_room(after.bucket)
            if not has_room or len(after.machine_id.encode()) > _MAX_ID:
                return None
        elif before.bucket == after.bucket:
            return after
        else:
            self._leave(before.bucket)
            if not self._has_room(after.bucket):
                kept = before.bucket._replace(missing=after.missing, off=after.off)
                after = after._replace(**kept._asdict())
        self._buckets[after.bucket] += 1
        return after

    @cached_property
    def _buckets(self) -> Counter[Bucket]:
        """The number of pending machines in each bucket. Most transactions do not need it."""
        return Counter(machines.pending_buckets(self._db))

    def _leave(self, bucket: Bucket) -> None:
        self._buckets[bucket] -= 1
        if self._buckets[bucket] <= 0:
            del self._buckets[bucket]

    def _has_room(self, bucket: Bucket) -> bool:
        if bucket in self._buckets:
            return True
        if len(self._buckets) >= MAX_BUCKETS:
            return False
        if self._is_known(bucket):
            return True
        return sum(not self._is_known(other) for other in self._buckets) < MAX_UNKNOWN_BUCKETS

    def _is_known(self, bucket: Bucket) -> bool:
        return bucket.group_name in self._groups and bucket.version in self._versions

    @cached_property
    def _versions(self) -> frozenset[str]:
        return self._catalogue.versions


def is_full(buckets: Mapping[Bucket, int]) -> bool:
    """Return whether the server no longer lists new machines that do not enrol."""
    counts = [number for bucket, number in buckets.items() if bucket.trust is Trust.PENDING]
    return sum(counts) >= MAX_MACHINES or len(counts) >= MAX_BUCKETS


def add_events(
    db: Connection, stored: Mapping[str, Machine], entries: Sequence[events.StoredEvent]
) -> None:
    """Store the events of the ``stored`` machines. Those of pending ones share a budget."""
    approved, by_machine = _split(stored, [(entry.machine_id, entry) for entry in entries])
    events.add(db, approved)
    ids = list(by_machine)
    # In small steps, so that the database's file does not grow much beyond the budget.
    for start in range(0, len(ids), _MACHINES_AT_ONCE):
        chunk = ids[start : start + _MACHINES_AT_ONCE]
        pending.add_events(
            db, [_short_event(entry) for machine_id in chunk for entry in by_machine[machine_id]]
        )
        pending.trim_events(db, MAX_EVENT_BYTES, share=MAX_EVENT_BYTES // MAX_MACHINES)


def add_reports(
    db: Connection, stored: Mapping[str, Machine], reports: Sequence[tuple[str, str]], now: datetime
) -> None:
    """Add to the activity log what the ``stored`` machines have reported, by their IDs."""
    approved, by_machine = _split(stored, [(report[0], report) for report in reports])
    activity.add_reports(db, approved, now)
    short = [
        (machine_id, _cut(text, _MAX_REASON))
        for machine_reports in by_machine.values()
        for machine_id, text in machine_reports
    ]
    pending.add_reports(db, short, now, kept=MAX_REPORTS)


def _split[T](
    stored: Mapping[str, Machine], items: Sequence[tuple[str, T]]
) -> tuple[list[T], dict[str, list[T]]]:
    """Return the items of approved machines, and the last ones of each stored pending machine."""
    approved = []
    by_machine: dict[str, list[T]] = {}
    for machine_id, item in items:
        if machine_id not in stored:
            continue
        if stored[machine_id].trust is Trust.PENDING:
            by_machine.setdefault(machine_id, []).append(item)
        else:
            approved.append(item)
    return approved, {
        machine_id: sent[-_EVENTS_AT_ONCE:] for machine_id, sent in by_machine.items()
    }


def _shortened(machine: Machine) -> Machine:
    """Return a machine whose longest texts are cut so that its record is small."""
    for limit in _FIELD_LIMITS:
        texts = _texts_of(machine)
        if len(machine.machine_id.encode()) + len("".join(texts).encode()) <= _MAX_RECORD:
            break
        cut: dict[str, Any] = {
            name: _cut(text, limit) for name, text in zip(_TEXTS, texts, strict=True)
        }
        machine = machine._replace(**cut)
    return machine


def _short_event(entry: events.StoredEvent) -> events.StoredEvent:
    return entry._replace(
        version=_cut(entry.version, _MAX_NAME),
        previous_version=_cut(entry.previous_version, _MAX_NAME),
        error_version=_cut(entry.error_version, _MAX_NAME),
        reason=_cut(entry.reason, _MAX_REASON),
    )


def _cut(text: str, size: int) -> str:
    """Return the start of a text that has at most ``size`` bytes."""
    return text.encode()[:size].decode(errors="ignore")
