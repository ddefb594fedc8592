"""Bring an application back from a backup. The caller has the lock.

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
    caddy,
    compose,
    containers,
    images,
    model,
    network,
    proxy,
    requests,
    review,
    secret_files,
    store,
    trees,
    trial,
)
from proa.machine.apps.backup import (
    access,
    changes,
    databases,
    manifest,
    places,
    record,
    restic,
    save,
    snapshots,
)
from proa.machine.apps.backup.manifest import Manifest
from proa.machine.apps.backup.places import Kind, Place
from proa.machine.apps.backup.record import Restoring
from proa.machine.apps.backup.restic import Repository
from proa.machine.apps.backup.snapshots import Stored
from proa.machine.apps.errors import FAILURES, AppError, Reporter
from proa.machine.apps.store import App, Revision
from proa.machine.containers import docker
from proa.machine.health import addresses
from proa.machine.system import disk
from proa.wire.app_backups import Reason
from proa.wire.apps import Outcome, Task
from proa.wire.health import Verdict

_UNFINISHED = "the restore has not finished"


def restore(app: App, task: Task, reporter: Reporter) -> Outcome:
    """Restore a backup. If that would replace data, first return a question."""
    compose.require(app.system)
    unfinished = record.unfinished_restore(app)
    if unfinished and not task.repository:
        task = replace(task, repository=unfinished.repository)
    repository = access.connect(app, replace(task, confirmed=False), reporter, for_writing=False)
    stored = snapshots.read(repository)
    if wanted := task.snapshot or (unfinished.snapshot if unfinished else ""):
        chosen = snapshots.named(stored, wanted)
    else:
        chosen = snapshots.newest(stored, restic.machine_id(app.system), socket.gethostname())
    content = manifest.read(repository, chosen.id)
    others = ((other.name, other.current()) for other in store.all_apps(app.system) if other != app)
    review.check(content.revision, {name: found for name, found in others if found}, {})
    existing = _existing(app, content)
    save.check_location(repository.url, [*existing, *content.places])
    is_resumed = unfinished is not None and unfinished.snapshot == chosen.id
    replaced = [] if is_resumed else [place for place in existing if place.has_data()]
    previous = app.state().current
    outcome = Outcome(name=app.name, previous=previous, snapshots=(chosen.view(),))
    if (replaced or previous) and not task.confirmed:
        return replace(outcome, verdict=None, question=_question(chosen, replaced, previous))

    _fetch_revision(repository, chosen.id, content, reporter)
    saved = ""
    if replaced or previous:
        saved = _stop_and_save(repository, content.revision, existing, reporter)
    revision = _new_revision(app, task, repository.url, chosen, content)
    plan = Restoring(
        repository=repository.url,
        snapshot=chosen.id,
        revision=revision.number,
        saved=unfinished.saved if unfinished else saved,
        previous=unfinished.previous if unfinished else previous,
    )
    is_own = chosen.machine_id == restic.machine_id(app.system)
    record.change(app, restoring=plan, **({} if is_own else {"replaces": chosen.machine_id}))
    app.change_state(current=0, trial=revision.number, highest=revision.number)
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
        _put_back(app, plan, reporter)
    except FAILURES as error:
        failure = error if isinstance(error, AppError) else AppError(str(error))
        failure.hint = f"{app.name} is stopped; the machine tries again every hour"
        if plan.previous and plan.snapshot != plan.saved:
            reporter.progress("returning to the data from before")
            way_back = replace(plan, snapshot=plan.saved, revision=plan.previous)
            record.change(app, restoring=way_back)
            with contextlib.suppress(*FAILURES):
                _put_back(app, way_back, reporter)
                failure.hint = f"{app.name} is back at revision {plan.previous}, with its data"
        trial.restore(app, reporter)
        raise failure from None
    current = app.current()
    problem = trial.restore(app, reporter)
    return problem or (requests.ask_guard(app) if current and current.routes else "")


def _existing(app: App, content: Manifest) -> list[Place]:
    """Return the places of the running revision, and those that the backup would replace."""
    found = places.inspect(app)
    existing, _ = places.find(app, app.current() or content.revision, found)
    for place in content.places:
        path = places.locate(app, place, found)
        if path is not None and (here := places.describe(place.kind, place.name, path)):
            existing.append(here)
    return places.outermost(existing)


def _question(chosen: Stored, replaced: Sequence[Place], previous: int) -> str:
    snapshot = chosen.view()
    when = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(snapshot.time))
    what = [f"revision {previous}"] if previous else []
    what += [place.title for place in replaced]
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
        with repository.stream(content.images, manifest.IMAGES) as archive:
            blocks = iter(functools.partial(archive.read, 1 << 20), b"")
            databases.feed(["docker", "load", "--quiet"], blocks, "the images cannot be loaded")
    images.provide(app.system, revision.images, reporter)
    good = [kept for kept in app.revisions() if kept.verdict == Verdict.GOOD]
    images.release(app, (pin for kept in (*good, revision) for pin in kept.images.values()))


def _stop_and_save(
    repository: Repository, fallback: Revision, existing: Sequence[Place], reporter: Reporter
) -> str:
    """Stop the application, and copy its data. That works even if a database is damaged."""
    app = repository.app
    current = app.current()
    reporter.progress("stopping it")
    if current is not None:
        app.change_state(trial=current.number)  # after an interruption, it starts again
        proxy.point(app, dict.fromkeys(current.routes, caddy.CLOSED))
    try:
        databases.stop_loading(app)
        containers.stop(app, containers.find(app))
        return save.take(repository, current or fallback, existing, Reason.RESTORE, reporter)
    except FAILURES as error:
        if current is not None:
            trial.restore(app, reporter)
        output = "\n".join(error.output) if isinstance(error, AppError) else ""
        raise AppError(f"its present data cannot be saved: {error}", output=output) from None


def _new_revision(app: App, task: Task, url: str, chosen: Stored, content: Manifest) -> Revision:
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
        changes=(f"restored from the backup {chosen.view().id}, with revision {old.number}",),
        x_proa={**old.x_proa, **setting},
        remembered={**old.remembered, **setting} if "backup" in old.remembered else old.remembered,
    )
    app.add_keys({**content.keys, **app.keys()})
    files = {path: bytes.fromhex(data) for path, data in content.secret_files.items()}
    secret_files.keep(app, {**files, **secret_files.read(app)})
    app.save(revision)
    return revision


def _put_back(app: App, plan: Restoring, reporter: Reporter) -> None:
    """Make the data equal to a backup, and then make its revision the current one."""
    app.change_state(trial=plan.revision)
    repository = access.stored(app, plan.repository)
    repository.check()
    content = manifest.read(repository, plan.snapshot)
    revision = app.revision(plan.revision) or content.revision
    databases.stop_loading(app)
    trial.stop(app)
    # Docker checks the paths of mounts when it creates containers, which then get their volumes.
    paths = [place for place in content.places if place.kind in (Kind.DATA, Kind.PATH)]
    targets = _restore_places(repository, plan.snapshot, paths, reporter)
    _create_containers(app, revision, content, reporter)
    volumes = [place for place in content.places if place not in paths]
    targets |= _restore_places(repository, plan.snapshot, volumes, reporter)
    created = places.numbered(places.inspect(app))
    for dump in content.dumps:
        reporter.progress(f"loading the database of {dump.container}")
        source = next(path for path in targets if Path(dump.path).is_relative_to(path))
        directory = targets[source] / Path(dump.path).relative_to(source)
        databases.load(repository, dump, created[dump.container], directory)
    app.system.output("sync")
    app.save(replace(revision, verdict=Verdict.GOOD, reason=""))
    app.change_state(current=revision.number)
    record.change(app, restoring=None)


def _create_containers(app: App, revision: Revision, content: Manifest, reporter: Reporter) -> None:
    """Create the containers and volumes of a revision, without starting anything."""
    saved = {place.name for place in content.places if place.kind == Kind.VOLUME}
    declared = revision.model.get("volumes", {}).values()
    for name in saved - {volume["name"] for volume in declared if not volume.get("external")}:
        docker.docker(app.system, "volume", "create", name)
    described = images.provide(app.system, revision.images, reporter)
    project = model.complete(revision, described, network.name(app), {})
    done = compose.run(app, project, "create", "--no-build", seconds=3600)
    if done.code != 0:
        raise AppError("its containers cannot be created", output=done.output)


def _restore_places(
    repository: Repository, snapshot: str, wanted: Sequence[Place], reporter: Reporter
) -> dict[Path, Path]:
    """Make places equal to a snapshot. Return where each of its paths is on this machine."""
    app = repository.app
    found = places.inspect(app)
    targets = {}
    for place in wanted:
        target = places.locate(app, place, found)
        if target is None:
            reporter.note(f"no container uses {place.title}, so it stays in the backup")
            continue
        reporter.progress(f"restoring {place.title}")
        failure = f"{place.title} cannot be restored"
        if place.is_file:
            target.parent.mkdir(parents=True, exist_ok=True)
            with repository.stream(snapshot, place.path) as content, target.open("wb") as file:
                shutil.copyfileobj(content, file)
        else:
            source = f"{snapshot}:{place.path}"
            repository.read("restore", source, f"--target={target}", "--delete", failure=failure)
            target.mkdir(parents=True, exist_ok=True)
        # Restic restores only what is below the target.
        os.chown(target, place.uid, place.gid)
        target.chmod(place.mode)
        targets[Path(place.path)] = target.resolve()
    return targets
