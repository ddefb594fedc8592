"""Take a snapshot: copy the data while the application runs, and the last changes while frozen."""

from __future__ import annotations

import math
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.machine.apps import cancellation
from proa.machine.apps.data import data_paths, freezer, mirror, mounts, snapshots, unshare
from proa.machine.apps.data.data_paths import DataPath
from proa.machine.apps.data.mirror import Mirror
from proa.machine.apps.data.snapshots import Snapshot
from proa.machine.apps.errors import Unavailable
from proa.machine.apps.store import App

_SLOW_DISK = 50 << 20
_CACHED_DISK = 300 << 20
"""Bytes that a copy takes in a second: at least, and for files that are in use."""
_BUSY_SECONDS = 60
"""A file that has changed so recently will probably change again during the copy."""
_SETTLE_NANOSECONDS = 10**9
"""A write that began so long before a pass has ended."""
_CATCH_UP_PASSES = 3
_SHORT_SECONDS = 0.5
_ATTEMPTS = 3


class TooCostly(Unavailable):
    """A snapshot would take too long, or does not fit."""


@dataclass(frozen=True)
class Limits:
    """How many seconds a snapshot may take."""

    total: float
    frozen: float


class Capture:
    """A snapshot in the making, in the scratch directory ``snapshot_id``.

    It leaves out the data paths that do not fit. Its methods can raise :class:`TooCostly`.
    """

    def __init__(
        self, app: App, snapshot_id: str, paths: Sequence[DataPath], limits: Limits
    ) -> None:
        self._app = app
        self._id = snapshot_id
        self._limits = limits
        self._storage = {
            data_path: snapshots.storage_for(app, data_path, paths) for data_path in paths
        }
        self._mirrors: list[Mirror] = []
        self._flushed = 0
        """When the last flush began, in nanoseconds since 1970."""
        self._clones = {
            data_path
            for data_path in paths
            if _can_clone(Path(data_path.path), self._storage[data_path])
        }
        self.missing_bytes = 0
        """How much more room it would need for the next data path that it leaves out."""
        self.places = self._choose(paths)
        self.left_out = tuple(data_path for data_path in paths if data_path not in self.places)

    def _choose(self, paths: Sequence[DataPath]) -> tuple[DataPath, ...]:
        """Return the data paths that fit. Small ones come first, because databases usually are."""
        local = [p for p in paths if not mounts.is_shared(self._app.system, Path(p.path))]
        room = {storage: snapshots.room(storage) for storage in self._storage.values()}
        costs = {data_path: self._cost(data_path) for data_path in local}
        affordable = self._limits.total * _SLOW_DISK
        fitting = []
        for data_path in sorted(local, key=costs.__getitem__):
            size = costs[data_path][0]
            fits = size <= min(room[self._storage[data_path]], affordable)
            if self._has_room(data_path) if data_path in self._clones else fits:
                room[self._storage[data_path]] -= size
                affordable -= size
                fitting.append(data_path)
            elif size <= affordable and not self.missing_bytes:
                self.missing_bytes = max(size - room[self._storage[data_path]], 0)
        if sum(costs[data_path][1] for data_path in fitting) > self._limits.frozen * _CACHED_DISK:
            raise TooCostly("its files change faster than this disk can copy them")
        return tuple(fitting)

    def _has_room(self, data_path: DataPath) -> bool:
        """Return whether a copy may go on. A clone takes no space, so it may use the reserve."""
        if data_path in self._clones:
            return not snapshots.is_disk_critical(self._storage[data_path])
        return snapshots.room(self._storage[data_path]) >= 0

    def _cost(self, data_path: DataPath) -> tuple[int, int]:
        """Return the bytes that a copy takes, and those that it must read again while frozen."""
        if data_path in self._clones:
            return 0, 0
        recently = self._app.system.now() - _BUSY_SECONDS
        size = 0
        busy = 0
        for _, status in data_paths.files(data_path):
            size += status.st_blocks * 512
            busy += status.st_blocks * 512 if status.st_mtime > recently else 0
        return size, busy

    def prepare(self) -> None:
        """Copy while the application runs, until a further pass would be short."""
        for number, data_path in enumerate(self.places):
            copy = snapshots.make_room(self._app, self._id, number, self._storage[data_path])
            self._mirrors.append(Mirror(Path(data_path.path), copy, data_path.excluded))
        check = self._guard(self._limits.total, is_cancellable=True)
        seconds = self._live_pass(check)
        for _ in range(_CATCH_UP_PASSES):
            if seconds < _SHORT_SECONDS:
                break
            before = seconds
            seconds = self._live_pass(check)
            if 0.7 * before < seconds <= self._limits.frozen:
                break
        if seconds > self._limits.frozen:
            raise TooCostly("its files change faster than this disk can copy them")

    def finish(self, revision: int, reason: str) -> Snapshot:
        """Copy the last changes while the application is frozen. The caller has the lock."""
        seconds = 2 * self._limits.frozen  # the last pass was only an estimate
        for attempt in reversed(range(_ATTEMPTS)):
            try:
                with freezer.frozen(self._app, min(seconds, self._limits.total)):
                    taken = self._app.system.now()
                    self._pass(self._guard(seconds))
                break
            except freezer.Disturbed:
                if not attempt:
                    raise
        for number, copied in enumerate(self._mirrors):
            snapshots.write_index(self._app, self._id, number, copied.index)
        self._flush()
        return Snapshot(
            id=self._id,
            time=taken,
            revision=revision,
            reason=reason,
            places=self.places,
            left_out=self.left_out,
        )

    def unshare_logs(self) -> None:
        """Keep a finished snapshot from slowing down the commits of a database."""
        for number, data_path in enumerate(self.places):
            if data_path in self._clones:
                copy = snapshots.copy_of(self._app, self._id, number)
                unshare.run(copy, self._mirrors[number].index, self._app.system.now())

    def _live_pass(self, check: Callable[[], None]) -> float:
        # A write to a mapped file changes its time only if the page has been flushed before.
        self._flushed = time.time_ns()
        self._flush()
        started = self._app.system.monotonic()
        self._pass(check)
        return self._app.system.monotonic() - started

    def _pass(self, check: Callable[[], None]) -> None:
        try:
            for copied in self._mirrors:
                copied.update(self._flushed - _SETTLE_NANOSECONDS, check)
        except RecursionError:
            raise TooCostly("its directories are nested too deeply") from None

    def _flush(self) -> None:
        paths = [*(Path(data_path.path) for data_path in self.places), *self._storage.values()]
        one_for_each_disk = {path.stat().st_dev: str(path) for path in paths}
        if one_for_each_disk:
            self._app.system.output("sync", "--file-system", *one_for_each_disk.values())

    def _guard(self, seconds: float, *, is_cancellable: bool = False) -> Callable[[], None]:
        """Return a function that raises an error when the time or the space has run out."""
        monotonic = self._app.system.monotonic
        deadline = monotonic() + seconds
        next_look = -math.inf

        def check() -> None:
            nonlocal next_look
            if (now := monotonic()) < next_look:
                return
            next_look = now + 0.02
            if is_cancellable:
                cancellation.check(self._app.system)
            if now > deadline:
                raise TooCostly("copying its data takes too long")
            if not all(map(self._has_room, self.places)):
                raise TooCostly("the disk has no room for a copy of its data")

        return check


def _can_clone(path: Path, storage: Path) -> bool:
    """Return whether a copy of a path in ``storage`` can share its blocks."""
    if path.stat().st_dev != storage.stat().st_dev:
        return False
    with tempfile.TemporaryFile(dir=storage) as old, tempfile.TemporaryFile(dir=storage) as new:
        return mirror.clone(old.fileno(), new.fileno())
