"""Restore the newest backup into a copy, start that, and check it. Production is not touched.

If the disk or the memory does not allow all of it, the drill does what it can, and names the rest.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from proa.machine.apps import containers, images, store
from proa.machine.apps.backup import access, catalog, drill_copy, manifest, record, restic
from proa.machine.apps.backup.manifest import Manifest
from proa.machine.apps.backup.restic import Repository, ResticError
from proa.machine.apps.data import freezer, snapshots
from proa.machine.apps.databases import sqlite
from proa.machine.apps.errors import FAILURES, AppError, Reporter
from proa.machine.apps.store import App
from proa.machine.system.machine import System
from proa.wire.app_report import PassedDrill

_LOCK = "apps-drill"
_SPARE_MEMORY = 256 << 20
_LOADED_DUMP = 3
"""A database takes up to so many times the size of its dump."""


def run(app: App, reporter: Reporter) -> tuple[str, PassedDrill]:
    """Drill, and record the result. Return the backup's ID, or raise the reason of a failure."""
    with store.locked(app.system, _LOCK):
        began = app.system.monotonic()
        if record.read(app).is_drilling:
            record.change(app, drill_problem="it was interrupted")
        record.change(app, drill_began=app.system.now(), is_drilling=True)
        try:
            backup, omitted = _drill(app, reporter)
        except FAILURES as error:
            # Other errors can quote a program, or name the application's files.
            problem = (
                str(error) if isinstance(error, AppError) else "Docker or the disk has an error"
            )
            record.change(app, drill_problem=problem, is_drilling=False)
            raise
        seconds = round(app.system.monotonic() - began)
        passed = PassedDrill(int(app.system.now()), seconds, "; ".join(dict.fromkeys(omitted)))
        record.change(app, drill=passed, drill_problem="", is_drilling=False)
    return backup, passed


def wait_for_others(system: System, reporter: Reporter) -> None:
    """Wait until no drill runs, because all use the same containers and network."""
    while True:
        with contextlib.suppress(BlockingIOError), store.locked(system, _LOCK, wait=False):
            return
        records = {app.name: record.read(app) for app in store.all_apps(system)}
        drilling = [name for name in records if records[name].is_drilling]
        if name := max(drilling, key=lambda name: records[name].drill_began, default=""):
            began = time.strftime("%H:%M %Z", time.localtime(records[name].drill_began))
            reporter.progress(f"waiting for the restore drill of {name}, which began at {began}")
        system.sleep(1)


def clean_up(app: App) -> None:
    """Remove the containers of a drill that was interrupted."""
    if record.read(app).is_drilling:
        with contextlib.suppress(BlockingIOError), store.locked(app.system, _LOCK, wait=False):
            drill_copy.remove(app.system)


def _drill(app: App, reporter: Reporter) -> tuple[str, list[str]]:
    """Return the backup's ID, and what was not checked."""
    # A machine that has lost its disk has no cache, either.
    repository = replace(access.stored(app, record.read(app).repository), has_cache=False)
    repository.check()
    own = catalog.backups(catalog.read(repository), restic.machine_id(app.system))
    if not (usable := catalog.usable(own)):
        hint = f"`proa apps backup {app.name}` makes one"
        raise AppError("the repository has no backup from this machine", hint=hint)
    backup = usable[-1].id
    content = manifest.read(repository, backup)
    size = _size(repository, backup)
    size += _LOADED_DUMP * sum(_size(repository, dump.snapshot) for dump in content.dumps)
    disks = {snapshots.storage_for(app, data_path, content.places) for data_path in content.places}
    storage = max({app.directory, *disks}, key=snapshots.room)
    reporter.progress(f"restoring the backup {backup[:8]} into a copy")
    if content.images:
        _read(repository, content.images)
    if size > snapshots.room(storage):
        for part in (backup, *(dump.snapshot for dump in content.dumps)):
            _read(repository, part)
        return backup[:8], ["the disk has no room for a copy, so the backup was only read"]
    with snapshots.scratch(app) as scratch_id:
        root = snapshots.make_room(app, scratch_id, 0, storage)
        _download(repository, "restore", backup, f"--target={root}", "--sparse")
        return backup[:8], _check(repository, content, root, size, reporter)


def _size(repository: Repository, snapshot: str) -> int:
    printed = repository.read("stats", "--json", snapshot, failure="the backup cannot be read")
    return int(json.loads(printed)["total_size"])


def _read(repository: Repository, snapshot: str) -> None:
    """Download all of a snapshot. Restic checks the hash of each piece."""
    _download(repository, "dump", snapshot, "/", "--target=/dev/null")


def _download(repository: Repository, *arguments: str) -> None:
    try:
        repository.read(*arguments, failure="the backup cannot be restored")
    except ResticError as error:
        error.hint = (
            "if the repository is damaged, later backups can share that damage; deploy with"
            " --backup and a new one, or follow the advice of `restic check --read-data`"
        )
        raise


def _check(
    repository: Repository, content: Manifest, root: Path, size: int, reporter: Reporter
) -> list[str]:
    app = repository.app
    omitted = _check_sqlite(content, root, reporter)
    if _memory_in_use(app) + _SPARE_MEMORY > _available_memory(app.system):
        for dump in content.dumps:
            _read(repository, dump.snapshot)
        return [*omitted, "the machine has too little memory to start a copy"]
    image_info = images.provide(app.system, content.revision.images, reporter)
    try:
        copy = drill_copy.RunningCopy(repository, content, image_info, root, reporter)
        return omitted + copy.check(size)
    finally:
        drill_copy.remove(app.system)


def _check_sqlite(content: Manifest, root: Path, reporter: Reporter) -> list[str]:
    omitted = []
    for data_path in content.places:
        for path in sqlite.find(replace(data_path, path=f"{root}{data_path.path}")):
            reporter.progress(f"checking SQLite in {data_path.title}")
            try:
                damage = sqlite.damage(path)
            except AppError:
                omitted.append(f"only the application can check SQLite in {data_path.title}")
                continue
            if damage:
                output = f"/{path.relative_to(root)}\n{damage}"
                raise AppError(
                    f"in the copy, SQLite in {data_path.title} is damaged", output=output
                )
    return omitted


def _memory_in_use(app: App) -> int:
    """Return the bytes that the running application has, without its cached files."""
    total = 0
    for container in containers.find(app):
        if container.pid and (group := freezer.control_group(app.system, container.pid)):
            for pid in app.system.text(str(group / "cgroup.procs")).split():
                sizes = _kibibytes(app.system.text(f"/proc/{pid}/smaps_rollup"))
                total += sizes.get("Pss_Anon", 0) + sizes.get("Pss_Shmem", 0)
    return total << 10


def _available_memory(system: System) -> int:
    return _kibibytes(system.text("/proc/meminfo"))["MemAvailable"] << 10


def _kibibytes(text: str) -> Mapping[str, int]:
    rows = (line.split() for line in text.splitlines())
    return {row[0].removesuffix(":"): int(row[1]) for row in rows if row[2:] == ["kB"]}
