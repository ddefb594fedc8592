"""Store the figures in a batch of update checks, and tell machines which ones to send next."""

from __future__ import annotations

import functools
from collections.abc import Collection
from datetime import datetime

from sqlalchemy import Connection

from proa.server.store import figures as store
from proa.server.store import machines
from proa.server.store.figures import TOTAL, StoredFigures
from proa.wire import figures
from proa.wire.figures import HOUR, WEEK, Usage

LARGE_FLEET = 1000
"""In a larger fleet, machines send their figures once an hour, instead of with each check."""

CROWDED = 100
"""If an hour has so many applications, only a machine's first figures of that hour add more.

Otherwise, a machine could add rows for new names every minute.
"""

_AHEAD = 5
"""By how many minutes a machine's clock may be fast."""


class FigureIntake:
    """The figures of one transaction. ``senders`` are the machines that have any in it."""

    def __init__(self, db: Connection, senders: Collection[str], now: datetime) -> None:
        self._db = db
        self._now = int(now.timestamp() // 60)
        self._stored = store.of_machines(db, senders)
        self._changed: dict[str, StoredFigures] = {}
        self._usages: dict[tuple[str, int], Usage] = {}
        self._admitted: set[tuple[str, int]] = set()

    @functools.cached_property
    def pause(self) -> int:
        """The minutes after which a machine should send figures again."""
        return HOUR if machines.total(self._db) > LARGE_FLEET else 0

    def add(self, machine_id: str, text: str) -> int:
        """Take the figures of an approved machine. Return the last minute that the server has."""
        stored = self._stored.get(machine_id) or StoredFigures(machine_id)
        before = stored
        if stored.minute > self._now + _AHEAD:  # the server's clock was wrong
            stored = stored._replace(minute=self._now, hours=b"")
        after, periods = figures.load(text) or (0, [])
        # Otherwise, an answer was lost or the database was restored, and the machine tries again.
        if after == stored.minute:
            for period in periods:
                if max(stored.minute, self._now - WEEK) < period.minute <= self._now + _AHEAD:
                    hour = period.minute // HOUR
                    if hour > stored.minute // HOUR:
                        self._admitted.update((name, hour) for name in period.apps)
                    stored = stored.plus(period)
                    for name, usage in period.apps.items():
                        self._count((name, hour), usage)
        if stored is not before:
            self._stored[machine_id] = self._changed[machine_id] = stored
        return stored.minute

    def _count(self, key: tuple[str, int], usage: Usage) -> None:
        self._usages[key] = self._usages[key].plus(usage) if key in self._usages else usage

    def _drop_from_crowded_hours(self) -> None:
        later = self._usages.keys() - self._admitted
        if new := later - store.existing(self._db, later):
            sizes = store.apps_by_hour(self._db, {hour for _, hour in new})
            for name, hour in sorted(new):
                sizes[hour] += 1
                if sizes[hour] > CROWDED:
                    del self._usages[name, hour]

    def save(self) -> None:
        self._drop_from_crowded_hours()
        for (name, _), usage in list(self._usages.items()):
            self._count((name, TOTAL), usage._replace(microseconds=0, memory=0))
        store.save(self._db, self._changed.values(), self._usages)
