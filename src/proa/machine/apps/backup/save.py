"""Make a backup of an application. The caller has the lock."""

from __future__ import annotations

import contextlib
import hashlib
import socket
from collections.abc import Sequence
from pathlib import Path

from proa.machine.apps import secret_files
from proa.machine.apps.backup import (
    access,
    databases,
    manifest,
    places,
    record,
    restic,
    servers,
    snapshots,
)
from proa.machine.apps.backup.databases import Dump
from proa.machine.apps.backup.manifest import Manifest
from proa.machine.apps.backup.places import Place
from proa.machine.apps.backup.restic import Repository, ResticError
from proa.machine.apps.backup.snapshots import Stored
from proa.machine.apps.errors import FAILURES, AppError, Reporter
from proa.machine.apps.store import App, Revision
from proa.wire.app_backups import Reason


def back_up(app: App, revision: Revision, reason: Reason, reporter: Reporter) -> str:
    """Make a backup in the application's repository, record the result, and return its ID."""
    began = app.system.now()
    try:
        repository = access.stored(app, record.read(app).repository)
        repository.check()
        found, _ = places.find(app, revision, places.inspect(app))
        snapshot = take(repository, revision, found, reason, reporter)
    except FAILURES as error:
        # Other errors can quote a program, or name the application's files.
        is_safe = isinstance(error, AppError)
        record.change(app, problem=str(error) if is_safe else "Docker or the disk has an error")
        raise
    kept = {str(entry.number) for entry in app.revisions()}
    last = {**record.read(app).snapshots, str(app.state().current): snapshot[:8]}
    last = {number: entry for number, entry in last.items() if number in kept}
    record.change(app, success=app.system.now(), problem="", snapshots=last)
    if reason is Reason.NIGHTLY:
        record.change(app, nightly=began)
    return snapshot[:8]


def check_location(url: str, found: Sequence[Place]) -> None:
    """Reject a repository among the data, because a restore would delete it."""
    if not url.startswith("/"):
        return
    directory = Path(url).resolve()
    for place in found:
        if directory.is_relative_to(place.path) or Path(place.path).is_relative_to(directory):
            hint = f"choose a directory apart from {place.path}"
            raise AppError("the repository and the data are in the same directory", hint=hint)


def take(
    repository: Repository,
    revision: Revision,
    found: Sequence[Place],
    reason: Reason,
    reporter: Reporter,
) -> str:
    """Save a revision with these places, and return the snapshot's ID."""
    app = repository.app
    check_location(repository.url, found)
    machine = {"machine-id": restic.machine_id(app.system)}
    stored = snapshots.read(repository)
    earlier = snapshots.backups(stored, machine["machine-id"])[-1:]
    # Dumps come first, so that the files which their rows name are in the backup.
    dumps = _save_dumps(repository, found, reporter)
    dumped = {Path(dump.path) for dump in dumps}
    copied = {
        directory: servers.last_change(directory)
        for place in found
        for directory in servers.data_directories(Path(place.path))
        if directory not in dumped
    }
    reusable = [part for part in stored if any(part.id in last.parts for last in earlier)]
    images = _save_images(repository, revision, reusable, reporter)
    content = Manifest(
        revision=revision,
        keys=app.keys(),
        secret_files={path: data.hex() for path, data in secret_files.read(app).items()},
        places=tuple(found),
        dumps=dumps,
        images=images,
    )
    tags = {
        **machine,
        "machine": socket.gethostname(),
        "revision": revision.number,
        "reason": reason,
        "replaces": record.read(app).replaces,
        "parts": "+".join(filter(None, (*(dump.snapshot for dump in dumps), images))),
    }
    options = snapshots.options(app.name, snapshots.MAIN, tags)
    options += [f"--parent={last.id}" for last in earlier]
    reporter.progress("backing up the files")
    snapshot = _save_files(repository, content, options)
    for directory, changed in copied.items():
        if servers.last_change(directory) != changed:
            _discard(repository, snapshot)
            hint = f"its files in {directory} have changed meanwhile; try again when it has started"
            raise AppError("a database is in use, but has no server that can dump it", hint=hint)
    return snapshot


def _part_options(app: App, **tags: str) -> list[str]:
    machine = {"machine-id": restic.machine_id(app.system)}
    return snapshots.options(app.name, snapshots.PART, {**machine, **tags})


def _save_dumps(
    repository: Repository, found: Sequence[Place], reporter: Reporter
) -> tuple[Dump, ...]:
    app = repository.app
    dumps = []
    for server in servers.find(app, places.numbered(places.inspect(app))):
        if any(server.path.is_relative_to(place.path) for place in found):
            reporter.progress(f"dumping the database in {server.container}")
            dumps.append(databases.save(repository, server, _part_options(app)))
    return tuple(dumps)


def _save_images(
    repository: Repository, revision: Revision, reusable: Sequence[Stored], reporter: Reporter
) -> str:
    """Return the ID of a part with the images that no registry has, or "" if there are none."""
    names = sorted({pin.reference for pin in revision.images.values() if not pin.is_in_registry})
    if not names:
        return ""
    digest = hashlib.sha256(" ".join(names).encode()).hexdigest()[:16]
    for part in reusable:
        if part.tags.get("images") == digest:
            return part.id
    reporter.progress("backing up the local images")
    printed = repository.write(
        *("backup", "--json", *_part_options(repository.app, images=digest)),
        *(f"--stdin-filename={manifest.IMAGES}", "--stdin-from-command"),
        *("--", "docker", "save", *names),
        failure="the local images cannot be saved",
    )
    return restic.snapshot_id(printed)


def _save_files(repository: Repository, content: Manifest, options: Sequence[str]) -> str:
    app = repository.app
    file = app.directory / manifest.FILE
    paths = [str(file), *(str(app.trees / tree) for tree in content.revision.trees)]
    paths += [place.path for place in content.places]
    excludes = [option for dump in content.dumps for option in databases.excludes(dump)]
    app.write(file.name, content.text())
    try:
        arguments = ("backup", "--json", "--no-scan", *options, *excludes, "--", *paths)
        printed = repository.write(*arguments, failure="the files cannot be saved")
    except ResticError as error:
        _discard(repository, restic.snapshot_id(error.printed))
        raise
    finally:
        file.unlink()
    return restic.snapshot_id(printed)


def _discard(repository: Repository, snapshot: str) -> None:
    """Delete a snapshot that must not be taken for a good one."""
    if snapshot:
        with contextlib.suppress(ResticError):  # the reason for discarding it matters more
            repository.write("forget", snapshot, failure="a snapshot cannot be deleted")
