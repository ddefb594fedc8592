"""Provide a consistent snapshot of the data for a backup.

That is a snapshot if the disk allows one. Otherwise, databases are saved by their own means, and
the rest is a snapshot. What does not even fit then is read in place, and must not change meanwhile.
"""

from __future__ import annotations

import contextlib
import re
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path

from proa.machine.apps.backup import catalog, restic
from proa.machine.apps.backup.restic import Repository
from proa.machine.apps.data import data_paths, snapshots
from proa.machine.apps.data.capture import Capture, Limits, TooCostly
from proa.machine.apps.data.data_paths import DataPath
from proa.machine.apps.data.snapshots import Snapshot
from proa.machine.apps.databases import dumps, servers, sqlite
from proa.machine.apps.databases.dumps import Dump
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.store import App, Revision

Lock = Callable[[], AbstractContextManager[None]]
"""Holds off deployments while the application is frozen."""

_QUICK = Limits(total=3600, frozen=3)
_LAST_RESORT = Limits(total=3600, frozen=30)
_LOG = re.compile(r".*(\.log|/logs?/[^/]*)")
"""Files that only grow, and that no program needs complete."""


@dataclass(frozen=True, kw_only=True)
class Source:
    """What restic reads for one backup."""

    revision: Revision
    places: tuple[DataPath, ...]
    snapshot: Snapshot | None = None
    """Has a copy of some or all data paths. The others are read in place."""
    dumps: tuple[Dump, ...] = ()
    stand_ins: Mapping[Path, Path] = field(default_factory=dict)
    """For each database of SQLite, a file that does not change."""

    @property
    def in_place(self) -> list[DataPath]:
        copied = {data_path.path for data_path in self.snapshot.places} if self.snapshot else set()
        return [data_path for data_path in self.places if data_path.path not in copied]

    def replaced_files(self) -> list[Path]:
        """Return the files that a dump or a stand-in makes unnecessary."""
        dumped = [path for dump in self.dumps for path in dumps.replaced_files(dump)]
        return dumped + [
            Path(f"{path}{end}") for path in self.stand_ins for end in sqlite.SIDE_FILES
        ]


@contextlib.contextmanager
def frozen(
    repository: Repository, revision: Revision, lock: Lock, reporter: Reporter
) -> Iterator[Source]:
    """Yield the data of a revision as it is now."""
    app = repository.app
    paths, _ = data_paths.find(app, revision, data_paths.inspect(app))
    source = Source(revision=revision, places=tuple(paths))
    with contextlib.ExitStack() as stack:
        reporter.progress("taking a snapshot")
        snapshot = _take(app, paths, _QUICK, lock, stack, is_whole=True)
        if snapshot is None:
            # Dumps come first, so that the files which their rows name are in the backup.
            try:
                source = replace(source, dumps=_save_dumps(repository, paths, reporter))
            finally:
                servers.end_abandoned_commands(app.system)
            logged = [
                path
                for data_path in paths
                for path in sqlite.find(data_path)
                if sqlite.has_log(path)
            ]
            source = _with_stand_ins(app, source, logged, stack)
            rest = data_paths.without(paths, [*source.replaced_files(), *source.stand_ins])
            reporter.progress("taking a snapshot of the other files")
            snapshot = _take(app, rest, _LAST_RESORT, lock, stack, is_whole=False)
        source = replace(source, snapshot=snapshot)
        journalled = [
            path
            for data_path in data_paths.without(source.in_place, list(source.stand_ins))
            for path in sqlite.find(data_path)
        ]
        yield _with_stand_ins(app, source, journalled, stack)


def _take(
    app: App,
    paths: Sequence[DataPath],
    limits: Limits,
    lock: Lock,
    stack: contextlib.ExitStack,
    *,
    is_whole: bool,
) -> Snapshot | None:
    """Return a snapshot that lasts as long as the stack, or None if it is too costly."""
    with contextlib.suppress(TooCostly), contextlib.ExitStack() as attempt:
        capture = Capture(app, attempt.enter_context(snapshots.scratch(app)), paths, limits)
        if (is_whole and capture.left_out) or (paths and not capture.places):
            return None
        capture.prepare()
        with lock():
            snapshot = capture.finish(app.state().current, "")
        stack.push(attempt.pop_all())
        return snapshot
    return None


def _save_dumps(
    repository: Repository, paths: Sequence[DataPath], reporter: Reporter
) -> tuple[Dump, ...]:
    app = repository.app
    saved = []
    for server in servers.find(app, data_paths.numbered(data_paths.inspect(app))):
        if not any(data_path.contains(server.path) for data_path in paths):
            continue
        try:
            plan, dump = dumps.plan(server)
        except AppError as error:
            reporter.note(f"{error.message}, so its files are copied")
            continue
        reporter.progress(f"dumping the database in {server.container}")
        file = f"/{server.container}.sql"
        printed = repository.write(
            *("backup", "--json", *catalog.part_options(app), f"--stdin-filename={file}"),
            *("--stdin-from-command", "--", *plan.command),
            failure=f"the database in {server.container} cannot be dumped",
            variables=plan.variables,
        )
        saved.append(replace(dump, snapshot=restic.snapshot_id(printed), file=file))
    return tuple(saved)


def _with_stand_ins(
    app: App, source: Source, databases: Sequence[Path], stack: contextlib.ExitStack
) -> Source:
    """Copy databases of SQLite. If one does not fit, keep it unchanged while restic reads it."""
    if not databases:
        return source
    directory = snapshots.directory(app, stack.enter_context(snapshots.scratch(app)))
    stand_ins = dict(source.stand_ins)
    for number, path in enumerate(databases):
        if path.stat().st_size < snapshots.room(directory):
            stand_ins[path] = directory / f"{number}.sqlite"
            with sqlite.pinned(path):
                app.system.output("cp", "--archive", "--", str(path), str(stand_ins[path]))
        elif sqlite.has_log(path):  # otherwise, nothing could write until the backup ends
            stack.enter_context(sqlite.pinned(path))
            stand_ins[path] = path
    return replace(source, stand_ins=stand_ins)


def watch(source: Source) -> Callable[[], Path | None]:
    """Return a function that finds a file which is read in place, and was overwritten since."""
    copied = (path for path, stand_in in source.stand_ins.items() if stand_in != path)
    watched = data_paths.without(source.in_place, [*source.replaced_files(), *copied])

    def versions() -> Iterator[tuple[Path, tuple[int, int], tuple[int, int]]]:
        for data_path in watched:
            for path, status in data_paths.files(data_path):
                if stat.S_ISREG(status.st_mode) and not _LOG.fullmatch(str(path)):
                    identity = (status.st_ino, hash(path))
                    yield path, identity, (status.st_size, status.st_mtime_ns)

    before = {hash(identity): hash(version) for _, identity, version in versions()}

    def overwritten() -> Path | None:
        for path, identity, version in versions():
            if before.get(hash(identity), hash(version)) != hash(version):
                return path
        return None

    return overwritten
