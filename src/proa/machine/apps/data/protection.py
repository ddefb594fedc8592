"""Roll back the data together with a failed revision, if that loses no write.

The file :data:`snapshots.PENDING_RESTORE` guarantees that no write was acknowledged since a
snapshot. It is deleted *before* one can be: before the gate lets data through, and before a worker
runs.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from proa.machine.apps import containers, engine
from proa.machine.apps.data import data_paths, gate, mounts, snapshots, upgrade, volumes
from proa.machine.apps.data.capture import Capture, Limits, TooCostly
from proa.machine.apps.data.data_paths import DataPath, Kind
from proa.machine.apps.data.snapshots import PENDING_RESTORE, Snapshot
from proa.machine.apps.data.upgrade import Upgrade
from proa.machine.apps.errors import FAILURES, AppError, Cancelled, Reporter
from proa.machine.apps.store import App, Model, Revision
from proa.machine.system import docker
from proa.wire.app_backups import Reason

_DEPLOYMENT = Limits(total=600, frozen=20)
_ROLLBACK = Limits(total=15, frozen=3)
"""A rollback may be urgent."""
WHILE_STOPPED = Limits(total=20 * 3600, frozen=20 * 3600)
_POLL_SECONDS = 0.15
_BY_COMMAND = "a command has run in one of its containers since the snapshot"


class Protection:
    """The snapshot of one trial. Without a ``capture``, it has none, and does nothing."""

    def __init__(
        self,
        app: App,
        capture: Capture | None = None,
        reason: Reason = Reason.DEPLOYMENT,
        blocker: str = "",
        upgrades: Sequence[Upgrade] = (),
    ) -> None:
        self._app = app
        self._capture = capture
        self._reason = reason
        self._is_closed = False
        self._has_gate = False
        self._lock = threading.RLock()
        self._ending = threading.Event()
        self.upgrades = upgrades
        self.blocker = blocker
        """Why the data cannot return, or "" as long as it can."""
        self.snapshot: Snapshot | None = None

    @property
    def can_roll_back(self) -> bool:
        return self._capture is not None and not self.blocker

    @property
    def is_due(self) -> bool:
        """Whether :meth:`begin` will take a snapshot."""
        return self._capture is not None and self.snapshot is None

    @property
    def is_complete(self) -> bool:
        """Whether the snapshot will have all data."""
        return self._capture is not None and not self._capture.left_out

    def close(self) -> None:
        """Let connections from outside wait."""
        self._set_gate(is_closed=True)

    def open(self) -> None:
        """Let connections from outside in. With the first one, the data can no longer return."""
        self._set_gate(is_closed=False)

    def _set_gate(self, *, is_closed: bool) -> None:
        with self._lock:
            self._is_closed = is_closed
            is_counting = self.snapshot is not None
            if self.can_roll_back:
                self._load_gate(is_counting=is_counting)

    def _load_gate(self, *, is_counting: bool) -> None:
        self._has_gate = True
        try:
            gate.load(self._app, is_closed=self._is_closed, is_counting=is_counting)
        except FAILURES:
            self.give_up("nftables does not work on this machine")

    def begin(self, reporter: Reporter) -> None:
        """Take the snapshot, unless that is done. Nothing of the new revision has run yet."""
        if self._capture is None or self.snapshot is not None:
            return
        app = self._app
        reporter.progress("taking a snapshot")
        if self.can_roll_back:
            self._load_gate(is_counting=True)
        try:
            self.snapshot = self._capture.finish(app.state().current, self._reason)
        except FAILURES as error:
            if self.upgrades:
                raise
            self._capture = None
            self.give_up(f"it has no snapshot: {error}")
            reporter.note(self.blocker)
            return
        snapshots.save(app, self.snapshot)
        if self.can_roll_back or self.upgrades:  # nothing runs during an upgrade
            app.write(PENDING_RESTORE, self.snapshot.id)
        if self.can_roll_back:
            threading.Thread(target=self._watch, daemon=True).start()

    @contextlib.contextmanager
    def converting(self) -> Iterator[None]:
        """Keep the promise whatever happens, while the stopped application gets new data."""
        with self._lock:
            self._app.change_state(is_replacing_data=True)
            yield
            self._app.change_state(is_replacing_data=False)
            if not self.can_roll_back:
                self.give_up()

    def _watch(self) -> None:
        while not self._ending.wait(_POLL_SECONDS):
            with self._lock:
                if self._ending.is_set():
                    return
                if not (self._app.directory / PENDING_RESTORE).exists():
                    self.give_up(_BY_COMMAND)
                elif gate.has_counted(self._app):
                    self.give_up("it has had connections with the outside since the snapshot")

    def give_up(self, blocker: str = "") -> None:
        """Record that the data will not return, and then let everything through."""
        with self._lock:
            self.blocker = self.blocker or blocker
            self._ending.set()
            self._app.system.files.remove(self._app.directory / PENDING_RESTORE)
            if self._has_gate:
                gate.remove(self._app)
                self._has_gate = False

    def decide(self) -> None:
        """After a failure, keep the pending restore only if it loses nothing."""
        self.stop_watching()
        with self._app.locked("return"):
            if self.snapshot is None:
                self.give_up()
            elif not (self._app.directory / PENDING_RESTORE).exists():
                self.give_up(_BY_COMMAND)
            elif changed := _changed_without_copy(self.snapshot):
                self.give_up(f"{changed.title} has changed, and is too large for a snapshot")
            else:
                self._app.change_state(is_replacing_data=True)
                self.close()

    def stop_watching(self) -> None:
        with self._lock:
            self._ending.set()


@contextlib.contextmanager
def prepared(
    app: App, revision: Revision, image_info: Mapping[str, Model], reporter: Reporter
) -> Iterator[Protection]:
    """Copy the data ahead, for a switch to ``revision``. Nothing that runs changes."""
    current = app.current()
    upgrades = upgrade.find(app, revision, image_info)
    paths, shares = of_revisions(app, [revision, current])
    if not any(data_path.has_data() for data_path in paths):
        yield Protection(app)
        return
    is_rollback = bool(revision.verdict)
    limits = WHILE_STOPPED if upgrades else _ROLLBACK if is_rollback else _DEPLOYMENT
    with snapshots.scratch(app) as snapshot_id:
        try:
            capture = _copy_ahead(app, snapshot_id, paths, limits, upgrades, reporter)
        except FAILURES as error:
            if upgrades or isinstance(error, Cancelled):
                raise
            protection = Protection(app, blocker=f"it has no snapshot: {error}")
            reporter.note(protection.blocker)
        else:
            blocker = _blocker(app, [revision, current], paths, shares)
            reason = Reason.ROLLBACK if is_rollback else Reason.DEPLOYMENT
            if app.state().is_incomplete:  # the current revision does not work with this data
                reason = Reason.FAILURE
            protection = Protection(app, capture, reason, blocker, upgrades)
        yield protection
        if protection.snapshot is not None and not is_rollback:
            with contextlib.suppress(OSError):  # it only makes the application faster
                capture.unshare_logs()


def of_revisions(
    app: App, revisions: Sequence[Revision | None]
) -> tuple[list[DataPath], list[str]]:
    """Return the data paths of several revisions, and the volumes of theirs that cannot be saved.

    Where they exclude different paths, the first one decides.
    """
    inspected = data_paths.inspect(app)
    all_paths: list[DataPath] = []
    shares: list[str] = []
    for revision in filter(None, reversed(revisions)):
        paths, skipped = data_paths.find(app, revision, inspected)
        all_paths = [
            *data_paths.without(all_paths, data_paths.excluded_paths(app, revision)),
            *paths,
        ]
        shares += [title for title in skipped if not title.startswith("/")]
    return data_paths.outermost(all_paths), shares


def _copy_ahead(
    app: App,
    snapshot_id: str,
    paths: Sequence[DataPath],
    limits: Limits,
    upgrades: Sequence[Upgrade],
    reporter: Reporter,
) -> Capture:
    reporter.progress("copying its data")
    capture = Capture(app, snapshot_id, paths, limits)
    is_urgent = limits is _ROLLBACK  # and its owner may want the last snapshot next
    if capture.missing_bytes and not is_urgent and snapshots.free_space(app, capture.missing_bytes):
        capture = Capture(app, snapshot_id, paths, limits)
    for planned in upgrades:
        upgrade.check_covered(planned, capture.places)
    if not any(data_path.has_data() for data_path in capture.places):
        raise TooCostly("the disk has no room for a copy of its data, or the copy takes too long")
    if capture.left_out:
        titles = ", ".join(data_path.title for data_path in capture.left_out)
        reporter.note(f"its snapshot leaves out what is too large or on a share: {titles}")
    capture.prepare()
    return capture


def _blocker(
    app: App, revisions: Sequence[Revision | None], paths: Sequence[DataPath], shares: Sequence[str]
) -> str:
    """Return why Proa could not tell whether a write was acknowledged, or ""."""
    for revision in filter(None, revisions):
        if blind_spot := gate.blind_spot(revision):
            return f"{blind_spot}, so Proa cannot tell who has written to it"
    if shares:
        return f"{shares[0]} cannot be rolled back with it"
    if other := other_writer(app, paths):
        return f"the container {other} writes to it, too"
    return ""


def other_writer(app: App, data: Sequence[DataPath]) -> str:
    """Return the name of a container of another project that can write to a data path, or ""."""
    paths = [Path(data_path.path) for data_path in data]
    for container in engine.inspect(app.system, "containers/json"):
        if (container["Labels"] or {}).get("com.docker.compose.project") == app.name:
            continue
        for mount in container["Mounts"]:
            source = data_paths.source_of(app, mount) if mount["RW"] else None
            # Monitors and file managers mount the whole machine.
            if source is None or (mount["Type"] == "bind" and not data_paths.is_plain_data(source)):
                continue
            if any(source.is_relative_to(path) or path.is_relative_to(source) for path in paths):
                return str(container["Names"][0]).removeprefix("/")
    return ""


def _changed_without_copy(snapshot: Snapshot) -> DataPath | None:
    changed = (
        data_path
        for data_path in snapshot.left_out
        if any(status.st_ctime > snapshot.time for _, status in data_paths.files(data_path))
    )
    return next(changed, None)


def snapshot_before_restore(
    app: App, paths: Sequence[DataPath], revision: int, reason: Reason, limits: Limits
) -> Snapshot:
    """Take a snapshot of the data that another one is about to replace."""
    with snapshots.scratch(app) as snapshot_id:
        capture = Capture(app, snapshot_id, paths, limits)
        if capture.left_out:
            raise TooCostly("the disk has no room for a copy of its present data")
        capture.prepare()
        snapshot = capture.finish(revision, reason)
        snapshots.save(app, snapshot)
    return snapshot


def roll_back_data(app: App, reporter: Reporter) -> None:
    """If a restore is pending, stop the application and restore the snapshot.

    Its revision becomes the current one.
    """
    with app.locked("return"):
        if (snapshot := snapshots.pending_restore(app)) is not None:
            app.change_state(is_replacing_data=True)
    if snapshot is not None:
        reporter.progress("rolling back its data")
        upgrade.stop_helpers(app)
        containers.stop(app, containers.find(app))
        if revision := app.revision(snapshot.revision):
            mounts.check(app.system, revision)
            _create_volumes(app, revision, snapshot)
        if snapshot.revision == app.state().current:
            _keep_absolute_paths(app, snapshot)
        try:
            snapshots.restore(app, snapshot)
        except OSError as error:
            raise AppError(f"its data cannot be restored: {error.strerror}") from None
        app.change_state(current=snapshot.revision)
    app.system.files.remove(app.directory / PENDING_RESTORE)
    if app.state().is_replacing_data:
        app.change_state(is_replacing_data=False)
    gate.remove(app)


def _create_volumes(app: App, revision: Revision, snapshot: Snapshot) -> None:
    """Create the volumes of a snapshot that somebody has deleted since."""
    saved = {Path(data_path.path).parent.name for data_path in snapshot.places}
    for volume in sorted(volumes.names(revision) & saved):
        if not volumes.exists(app, volume):
            docker.output(app.system, "volume", "create", volume, seconds=600)


def _keep_absolute_paths(app: App, snapshot: Snapshot) -> None:
    """Save what a program of the machine may have written during the trial, if that is quick."""
    is_kept = any(other.time > snapshot.time for other in snapshots.read_all(app))
    paths = [data_path for data_path in snapshot.places if data_path.kind == Kind.PATH]
    if paths and not is_kept:
        with contextlib.suppress(*FAILURES):
            snapshot_before_restore(app, paths, 0, Reason.FAILURE, _ROLLBACK)
