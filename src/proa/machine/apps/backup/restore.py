"""Restore an application from a backup. The caller has the lock.

Data is replaced only after it has been saved, and while no revision is current. So after an
interruption, nothing starts with half of its data, and :func:`finish` can simply begin again.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import socket
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from proa.machine.apps import (
    compose,
    containers,
    departure,
    images,
    model,
    network,
    requests,
    secret_files,
    standby,
    store,
    trees,
    trial,
)
from proa.machine.apps.backup import access, catalog, changes, manifest, record, restic, save
from proa.machine.apps.backup.catalog import Stored
from proa.machine.apps.backup.manifest import Manifest
from proa.machine.apps.backup.record import Restoring
from proa.machine.apps.backup.restic import Repository, ResticError
from proa.machine.apps.backup.source import Source
from proa.machine.apps.checks import validation
from proa.machine.apps.data import (
    data_paths,
    mirror,
    mounts,
    protection,
    snapshots,
    upgrade,
    volumes,
)
from proa.machine.apps.data.data_paths import DataPath, Kind
from proa.machine.apps.databases import dumps
from proa.machine.apps.errors import FAILURES, AppError, Reporter, Unavailable
from proa.machine.apps.store import App, Model, Revision
from proa.machine.apps.web import caddy, proxy
from proa.machine.health import addresses
from proa.machine.system import disk, docker
from proa.wire.app_backups import Reason
from proa.wire.apps import Outcome, Pin, Task
from proa.wire.health import Verdict

_UNFINISHED = "the restore has not finished"


def restore(app: App, task: Task, reporter: Reporter) -> Outcome:
    """Restore a backup. If that would replace data, first return a question."""
    compose.require(app.system)
    standby.check(app)
    left = departure.by_map(app)
    volumes.adopt(app)
    unfinished = record.unfinished_restore(app)
    if unfinished and not task.repository:
        task = replace(task, repository=unfinished.repository)
    repository = access.connect(app, replace(task, confirmed=False), reporter, for_writing=False)
    stored = catalog.read(repository)
    if snapshot_id := task.snapshot or (unfinished.snapshot if unfinished else ""):
        backup = catalog.named(stored, snapshot_id)
    elif left or departure.read(app):  # this machine's own backups are outdated
        backup = catalog.newest(stored, "", "")
    else:
        backup = catalog.newest(stored, restic.machine_id(app.system), socket.gethostname())
    content = manifest.read(repository, backup.id)
    others = ((other.name, other.current()) for other in store.all_apps(app.system) if other != app)
    validation.check(content.revision, {name: running for name, running in others if running}, {})
    existing = _existing(app, content)
    save.check_location(repository.url, [*existing, *content.places])
    is_resumed = unfinished is not None and unfinished.snapshot == backup.id
    replaced = [] if is_resumed else [data_path for data_path in existing if data_path.has_data()]
    previous = app.state().current
    outcome = Outcome(name=app.name, previous=previous, snapshots=(backup.view(),))
    if (replaced or previous) and not task.confirmed:
        return replace(outcome, verdict=None, question=_question(backup, replaced, previous))

    if current := app.current():
        mounts.check(app.system, current)
    if backup.is_doubtful:
        reporter.note("files have changed while this backup read them, so it may be inconsistent")
    _fetch_revision(repository, backup.id, content, reporter)
    pins = _available_images(app, content.revision, reporter)
    content = replace(content, revision=replace(content.revision, images=pins))
    saved = ""
    kept = ""
    if replaced or previous:
        saved, kept = _stop_and_save(repository, content.revision, existing, reporter)
    if (now := departure.by_map(app)) and now != left:
        raise AppError(f"{app.name} is not restored here: {now.describe()}")
    departure.readmit(app)
    revision = _new_revision(app, task, repository.url, backup, content)
    plan = Restoring(
        repository=repository.url,
        snapshot=backup.id,
        revision=revision.number,
        saved=unfinished.saved if unfinished else saved,
        kept=unfinished.kept if unfinished else kept,
        previous=unfinished.previous if unfinished else previous,
    )
    is_own = backup.machine_id == restic.machine_id(app.system)
    record.change(app, restoring=plan, **({} if is_own else {"replaces": backup.machine_id}))
    app.change_state(current=0, trial=revision.number, highest=revision.number)
    departure.forget(app)
    outcome = replace(outcome, revision=revision.number, snapshot=plan.saved[:8])
    if problem := finish(app, reporter):
        outcome = replace(outcome, verdict=Verdict.INCONCLUSIVE, reason=problem)
    return replace(
        outcome,
        urls=tuple(route.url for route in revision.routes),
        addresses=addresses.own(app.system) if revision.routes else (),
        repository=repository.url,
        keys=app.keys(),
    )


def finish(app: App, reporter: Reporter) -> str:
    """Do the unfinished restore, and start the application. Return why it does not work, or ""."""
    plan = record.read(app).restoring
    assert plan is not None  # noqa: S101
    try:
        _restore_data(app, plan, reporter)
    except FAILURES as error:
        failure = error if isinstance(error, AppError) else AppError(str(error))
        failure.hint = f"{app.name} is stopped; the machine tries again every hour"
        if any(snapshot.id == plan.kept for snapshot in snapshots.read_all(app)):
            app.write(snapshots.PENDING_RESTORE, plan.kept)
            record.change(app, restoring=None)
            failure.hint = f"{app.name} returns to revision {plan.previous}, with its data"
        elif plan.saved and plan.previous and plan.snapshot != plan.saved:
            reporter.progress("restoring the data from before")
            way_back = replace(plan, snapshot=plan.saved, revision=plan.previous)
            record.change(app, restoring=way_back)
            with contextlib.suppress(*FAILURES):
                _restore_data(app, way_back, reporter)
                failure.hint = f"{app.name} is back at revision {plan.previous}, with its data"
        trial.restore(app, reporter)
        raise failure from None
    current = app.current()
    problem = trial.restore(app, reporter)
    return problem or (requests.ask_guard(app) if current and current.routes else "")


def _existing(app: App, content: Manifest) -> list[DataPath]:
    """Return the data paths of the running revision, and those that the backup would replace."""
    inspected = data_paths.inspect(app)
    # What only the present revision excludes would be replaced, so it is saved, too.
    present = app.current() or replace(content.revision, volumes={})
    exclude = {"exclude": content.revision.settings.exclude}
    with contextlib.suppress(AppError):
        data_paths.excluded_paths(app, replace(present, x_proa=exclude))
        present = replace(present, x_proa=exclude)
    existing, _ = data_paths.find(app, present, inspected)
    for data_path in content.places:
        path = data_paths.locate(app, data_path, present, inspected)
        if path is not None and (here := data_paths.describe(data_path.kind, data_path.name, path)):
            existing.append(replace(here, excluded=data_path.excluded))
    return data_paths.outermost(existing)


def _question(backup: Stored, replaced: Sequence[DataPath], previous: int) -> str:
    snapshot = backup.view()
    when = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(snapshot.time))
    what = [f"revision {previous}"] if previous else []
    what += [data_path.title for data_path in replaced]
    return (
        f"The backup {snapshot.id} of {when} (from {snapshot.machine}, revision"
        f" {snapshot.revision}) replaces {', '.join(what)}. They are backed up first."
    )


def _fetch_revision(
    repository: Repository, snapshot: str, content: Manifest, reporter: Reporter
) -> None:
    """Get the files and images of the backup's revision. Nothing that runs changes."""
    app = repository.app
    revision = content.revision
    if missing := [tree for tree in revision.trees if not (app.trees / tree).exists()]:
        staging = app.directory / "restored-files"
        trees.remove(staging)
        repository.read("restore", f"{snapshot}:{app.trees}", f"--target={staging}")
        app.system.output("sync", "--file-system", str(staging))
        app.trees.mkdir(exist_ok=True)
        for tree in missing:
            disk.Files().move(staging / tree, app.trees / tree)
        trees.remove(staging)
    local = (pin.reference for pin in revision.images.values() if not pin.is_in_registry)
    if any(images.describe(app.system, reference) is None for reference in local):
        reporter.progress("restoring the local images")
        try:
            with repository.stream(content.images, manifest.IMAGES) as archive:
                blocks = iter(functools.partial(archive.read, 1 << 20), b"")
                dumps.feed(docker.command("load", "--quiet"), blocks, "the images cannot be loaded")
        except AppError as error:  # the data matters more
            reporter.note(error.message)


def _available_images(app: App, revision: Revision, reporter: Reporter) -> dict[str, Pin]:
    """Return the images of a revision, with the closest replacement for each that is gone."""
    current = app.current()
    pins = dict(revision.images)
    for name, pin in revision.images.items():
        try:
            images.provide(app.system, {name: pin}, reporter)
        except Unavailable:
            if current is not None:  # it runs, and the registry may be back soon
                raise
        except AppError:
            pass
        else:
            continue
        if current is not None and name in current.images:
            pins[name] = current.images[name]
            reporter.note(f"the backup's image of {name} is gone, so it keeps the one that runs")
            continue
        try:
            if not pin.name:
                raise AppError(f"the image that was built for {name} is gone")
            service = {**revision.services[name], "image": pin.name.partition("@")[0]}
            try:
                pins[name] = images.pin_newest(app, service, reporter)
            except AppError:  # the machine's copy is better than none
                pins[name] = images.pin_newest(app, {**service, "pull_policy": "missing"}, reporter)
            reporter.note(f"the backup's image of {name} is gone, so it gets today's {pin.name}")
        except AppError as error:
            reporter.note(f"{error.message}; the data is restored, but {name} cannot start")
    good = [kept for kept in app.revisions() if kept.verdict == Verdict.GOOD]
    images.release(app, (*pins.values(), *(pin for kept in good for pin in kept.images.values())))
    return pins


def _stop_and_save(
    repository: Repository, fallback: Revision, existing: Sequence[DataPath], reporter: Reporter
) -> tuple[str, str]:
    """Stop the application, and save its data. That works even if a database is damaged.

    Return the ID of a backup, or if the repository takes none, that of a snapshot as the second.
    """
    app = repository.app
    current = app.current()
    reporter.progress("stopping it")
    if current is not None:
        app.change_state(trial=current.number)  # after an interruption, it starts again
        proxy.point(app, dict.fromkeys(current.routes, caddy.CLOSED))
    try:
        upgrade.stop_helpers(app)
        containers.stop(app, containers.find(app))
        source = Source(revision=current or fallback, places=tuple(existing))
        try:
            return save.upload(repository, source, Reason.RESTORE, reporter), ""
        except ResticError as error:
            if current is None:
                raise
            limits = protection.WHILE_STOPPED
            kept = protection.snapshot_before_restore(
                app, existing, current.number, Reason.RESTORE, limits
            )
            reporter.note(
                f"{error.message}, so the present data is kept as a snapshot; to get it back:"
                f" proa apps rollback {app.name} --with-data --to {current.number}"
            )
            return "", kept.id
    except FAILURES as error:
        if current is not None:
            trial.restore(app, reporter)
        output = "\n".join(error.output) if isinstance(error, AppError) else ""
        raise AppError(f"its present data cannot be saved: {error}", output=output) from None


def _new_revision(app: App, task: Task, url: str, backup: Stored, content: Manifest) -> Revision:
    """Save the backup's revision as the next one. Backups go on where they went before."""
    old = content.revision
    highest = app.state().highest
    if not record.read(app).repository:
        record.change(app, repository=url)
    record.change(app, since=app.system.now())
    app.system.run(["systemctl", "start", "--no-block", changes.TIMER], 60)
    setting = {"backup": record.read(app).repository}
    revision = replace(
        old,
        number=max(highest, old.number) + 1 if highest else max(old.number, 1),
        time=app.system.now(),
        user=task.user,
        declaration="",
        verdict=Verdict.INCONCLUSIVE,
        reason=_UNFINISHED,
        changes=(f"restored from the backup {backup.view().id}, with revision {old.number}",),
        x_proa={**old.x_proa, **setting},
        remembered={**old.remembered, **setting} if "backup" in old.remembered else old.remembered,
    )
    revision = mounts.recorded(app, replace(revision, volumes=_unnamed_volumes(app, old)), ())
    app.add_keys({**content.keys, **app.keys()})
    files = {path: bytes.fromhex(data) for path, data in content.secret_files.items()}
    secret_files.keep(app, {**files, **secret_files.read(app)})
    app.save(revision)
    return revision


def _unnamed_volumes(app: App, revision: Revision) -> dict[str, dict[str, str]]:
    """Return the present unnamed volumes that a restored revision gets. It gets new ones, too."""
    current = app.current()
    return {
        name: {target: volume for target, volume in present.items() if target in by_target}
        for name, present in (current.volumes if current else {}).items()
        if (by_target := revision.volumes.get(name, {}))
    }


def _restore_data(app: App, plan: Restoring, reporter: Reporter) -> None:
    """Make the data equal to a backup, and then make its revision the current one."""
    app.change_state(trial=plan.revision)
    app.system.files.remove(
        app.directory / snapshots.PENDING_RESTORE
    )  # this replaces all data anyway
    repository = access.stored(app, plan.repository)
    repository.check()
    content = manifest.read(repository, plan.snapshot)
    revision = app.revision(plan.revision) or content.revision
    upgrade.stop_helpers(app)
    trial.stop(app)
    # Docker checks the paths of mounts when it creates containers, which then get their volumes.
    paths = [data_path for data_path in content.places if data_path.kind in (Kind.DATA, Kind.PATH)]
    targets = _restore_paths(repository, plan.snapshot, revision, paths, reporter)
    revision = create_containers(app, revision, content.places)
    app.save(revision)
    others = [data_path for data_path in content.places if data_path not in paths]
    targets |= _restore_paths(repository, plan.snapshot, revision, others, reporter)
    created = data_paths.numbered(data_paths.inspect(app))
    for dump in content.dumps:
        reporter.progress(f"loading the database of {dump.container}")
        source = next(path for path in targets if Path(dump.path).is_relative_to(path))
        directory = targets[source] / Path(dump.path).relative_to(source)
        with repository.stream(dump.snapshot, dump.file) as lines:
            if dump.container in created:
                dumps.load(app, dump, lines, created[dump.container], directory)
                continue
            file = app.directory / f"{dump.container}.sql"
            with file.open("wb") as target:
                shutil.copyfileobj(lines, target)
        reporter.note(f"no image can load the dump of {dump.container}, so it is in {file}")
    app.system.output("sync")
    app.save(replace(revision, verdict=Verdict.GOOD, reason=""))
    app.change_state(current=revision.number)
    record.change(app, restoring=None)


def create_containers(app: App, revision: Revision, places: Sequence[DataPath]) -> Revision:
    """Create the volumes, and the containers whose images exist. Nothing starts.

    Return the revision with its unnamed volumes.
    """
    image_info = {
        name: images.describe(app.system, pin.reference) for name, pin in revision.images.items()
    }
    unnamed = {name: dict(mounted) for name, mounted in revision.volumes.items()}
    declared = revision.model.get("volumes", {})
    keys = {volume["name"]: key for key, volume in declared.items() if not volume.get("external")}
    for data_path in places:
        container, _, target = data_path.name.partition(":")
        service = container.removesuffix("-1")
        if data_path.kind == Kind.VOLUME and not volumes.exists(app, data_path.name):
            _create_volume(app, data_path.name, keys.get(data_path.name, ""), declared)
        elif data_path.kind == Kind.ANONYMOUS and volumes.can_be_recorded(revision, service):
            mounted = unnamed.setdefault(service, {})
            if target not in mounted or not volumes.exists(app, mounted[target]):
                mounted[target] = docker.output(app.system, "volume", "create").split()[-1]
    revision = replace(revision, volumes=unnamed)
    lacking = {name for name, image in image_info.items() if image is None}
    possible = [
        name
        for name in revision.services
        if lacking.isdisjoint({name, *model.dependencies(revision.model, [name])})
    ]
    if possible:
        project = model.complete(revision)
        project = network.prepare(app, revision).apply(project, {})
        result = compose.run(app, project, "create", "--no-build", *possible, seconds=3600)
        if result.code != 0:
            raise AppError("its containers cannot be created", output=result.output)
    return volumes.observed(app, revision)


def _create_volume(app: App, name: str, key: str, declared: Model) -> None:
    """Create a volume as Compose would. Without a ``key``, it is an external one."""
    options = []
    if key:
        own = {"com.docker.compose.project": app.name, "com.docker.compose.volume": key}
        labels = {**declared[key].get("labels", {}), **own}
        options += [f"--label={label}={value}" for label, value in labels.items()]
        options += [
            f"--opt={k}={value}" for k, value in declared[key].get("driver_opts", {}).items()
        ]
    docker.output(app.system, "volume", "create", *options, name)


def _restore_paths(
    repository: Repository,
    snapshot: str,
    revision: Revision,
    paths: Sequence[DataPath],
    reporter: Reporter,
) -> dict[Path, Path]:
    """Make data paths equal to a snapshot. Return where each of its paths is on this machine."""
    app = repository.app
    inspected = data_paths.inspect(app)
    targets = {}
    for data_path in paths:
        target = data_paths.locate(app, data_path, revision, inspected)
        if target is None:
            reporter.note(f"no container uses {data_path.title}, so it stays in the backup")
            continue
        reporter.progress(f"restoring {data_path.title}")
        failure = f"{data_path.title} cannot be restored"
        if data_path.is_file:
            target.parent.mkdir(parents=True, exist_ok=True)
            with repository.stream(snapshot, data_path.path) as content, target.open("wb") as file:
                shutil.copyfileobj(content, file)
        else:
            source = f"{snapshot}:{data_path.path}"
            kept = (*data_path.excluded, mirror.STORAGE)
            options = [f"--exclude=/{restic.literal(path)}" for path in kept]
            options += [f"--target={target}", "--delete"]
            repository.read("restore", source, *options, failure=failure)
            target.mkdir(parents=True, exist_ok=True)
        # Restic restores only what is below the target.
        os.chown(target, data_path.uid, data_path.gid)
        target.chmod(data_path.mode)
        targets[Path(data_path.path)] = target.resolve()
    return targets
