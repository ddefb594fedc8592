"""Describe what moves, and reject a move that cannot work. Nothing changes here."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from proa.machine.apps import (
    containers,
    declaration,
    departure,
    images,
    next_revision,
    store,
    trial,
)
from proa.machine.apps.backup import record as backups
from proa.machine.apps.backup import restic
from proa.machine.apps.checks import port_check, resources, validation
from proa.machine.apps.data import data_paths, freezer, mounts, protection, snapshots, workers
from proa.machine.apps.data.data_paths import DataPath, Kind
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.schedule import record as schedule
from proa.machine.apps.store import App, Model, Revision
from proa.machine.apps.web import certificate_requests
from proa.machine.system import disk
from proa.machine.system.machine import size_words
from proa.wire.apps import Assignment, known_fields, load_assignment

FILES = ("secrets.json", "copied.json", "updates.json", "certificates.json")
"""Those files of an application's directory that move as they are."""
_BY_DEPLOYMENT = "deploy it to the other machine by name, and remove it here"


@dataclass(frozen=True, kw_only=True)
class Offer:
    """An application as its source has it."""

    revision: Revision
    highest: int
    places: Sequence[DataPath]
    sizes: Sequence[int]
    """The bytes in each place."""
    image_info: Mapping[str, Model] = field(repr=False)
    memory: int
    """The bytes that its containers use, without caches."""
    architecture: str
    machine_id: str
    workers: Sequence[str]
    needed_paths: Sequence[str]
    """The paths of the machine that it uses, and that do not move."""
    backup: Mapping[str, Any]
    deploy_keys: Sequence[str]
    assignment: Assignment | None
    keys: Mapping[str, str] = field(repr=False)
    certificates: Mapping[str, str] = field(repr=False)
    files: Mapping[str, str] = field(repr=False)

    def outside_of_docker(self) -> list[int]:
        """Return the numbers of the places that are no volumes."""
        return [n for n, place in enumerate(self.places) if place.kind in (Kind.DATA, Kind.PATH)]

    def dump(self) -> dict[str, Any]:
        return {**asdict(self), "revision": store.dump_revision(self.revision)}


def load(document: Mapping[str, Any]) -> Offer:
    values = known_fields(Offer, document)
    values["revision"] = store.load_revision(values["revision"])
    values["places"] = [DataPath(**known_fields(DataPath, place)) for place in values["places"]]
    values["assignment"] = load_assignment(values["assignment"])
    return Offer(**values)


# --- The source ---------------------------------------------------------------------------------


def make(app: App, revision: Revision, reporter: Reporter) -> Offer:
    """Describe the current revision, or raise :class:`AppError` if it cannot move."""
    system = app.system
    _check_not_declared(app)
    trial.check_data_is_complete(app)
    mounts.check(system, revision)
    places, skipped = _data_of(app, revision)
    _check_movable(app, places, skipped)
    image_info = images.provide(system, revision.images, reporter)
    present = containers.find(app)
    staying = {
        path
        for path in mounts.absolute_paths(app, revision)
        if path.exists() and not any(place.contains(path) for place in places)
    }
    if (repository := backups.read(app).repository).startswith("/"):
        staying.add(Path(repository, "config"))
    contents = {name: disk.read(app.directory / name) for name in FILES}
    return Offer(
        revision=revision,
        highest=app.state().highest,
        places=places,
        sizes=[sum(s.st_blocks * 512 for _, s in data_paths.files(place)) for place in places],
        image_info=image_info,
        memory=sum(_memory(app, container.pid) for container in present if container.pid),
        architecture=system.architecture,
        machine_id=restic.machine_id(system),
        workers=sorted(workers.find(system, revision, image_info, present)),
        needed_paths=sorted(map(str, staying)),
        backup=asdict(backups.read(app)),
        deploy_keys=app.state().deploy_keys,
        assignment=schedule.assignment_of(app),
        keys=app.keys(),
        certificates=certificate_requests.copies(app),
        files={name: content.decode() for name, content in contents.items() if content},
    )


def check_unchanged(app: App, offer: Offer) -> None:
    """Raise :class:`AppError` if the data is no longer exactly where the offer has it."""
    places, _ = _data_of(app, offer.revision)
    if {place.path for place in places} != {place.path for place in offer.places}:
        raise AppError("its volumes have changed during the move", hint="try again")
    mounts.check(app.system, offer.revision)


def _data_of(app: App, revision: Revision) -> tuple[list[DataPath], list[str]]:
    """What backups exclude must move, too."""
    settings = {key: value for key, value in revision.x_proa.items() if key != "exclude"}
    return data_paths.find(app, replace(revision, x_proa=settings), data_paths.inspect(app))


def _check_not_declared(app: App) -> None:
    if app.name in declaration.read_all(app.system):
        hint = "remove its entry from proa.apps, and deploy it with `proa deploy` first"
        raise AppError(f"a cloud-config declares {app.name}", hint=hint)


def _check_movable(app: App, places: Sequence[DataPath], skipped: Sequence[str]) -> None:
    for title in skipped:
        if not title.startswith("/"):
            raise AppError(f"{title} is no directory of the machine", hint=_BY_DEPLOYMENT)
    for place in places:
        if mounts.is_shared(app.system, Path(place.path)):
            raise AppError(f"{place.title} is on a network file system", hint=_BY_DEPLOYMENT)
    _check_no_other_writer(app, places)


def _check_no_other_writer(app: App, places: Sequence[DataPath]) -> None:
    if other := protection.other_writer(app, places):
        raise AppError(f"the container {other} can write to its data", hint="stop that container")


def _memory(app: App, pid: int) -> int:
    group = freezer.control_group(app.system, pid)
    text = (group and disk.read(group / "memory.stat")) or b""
    return sum(map(int, re.findall(rb"(?m)^(?:anon|shmem) (\d+)$", text)))


# --- The destination ----------------------------------------------------------------------------


def check(app: App, offer: Offer) -> list[DataPath]:
    """Raise :class:`AppError` if the application cannot run here. Return its outdated data."""
    revision = offer.revision
    if app.state().current or backups.unfinished_restore(app):
        hint = "to drop one of the copies, run `proa apps remove` with --on"
        raise AppError(f"it runs {app.name} already", hint=hint)
    _check_not_declared(app)
    if offer.architecture != app.system.architecture:
        raise AppError(
            f"it is {app.system.architecture}, but its images and data are {offer.architecture}",
            hint="deploy the application there, and load a dump of its database",
        )
    _check_memory(app, offer)
    _check_paths(app, offer)
    _check_names(app, revision)
    others = next_revision.other_apps(app)
    validation.check(revision, others, offer.image_info)
    port_check.check(app, revision, others, offer.image_info)
    moved = {place.name for place in offer.places}
    declared = revision.model.get("volumes", {}).items()
    lacking = {key: volume for key, volume in declared if volume["name"] not in moved}
    resources.check(app, {**revision.model, "volumes": lacking}, {"services": {}})
    outdated = _outdated_data(app, offer)
    _check_space(app, offer, outdated)
    return outdated


def _check_paths(app: App, offer: Offer) -> None:
    for point in mounts.missing(app.system, offer.revision):
        raise AppError(f"it has no disk at {point}", hint="mount one there")
    for path in offer.needed_paths:
        if not app.system.path(path).exists():
            raise AppError(f"it lacks {path}, which does not move", hint="copy it there first")


def _check_names(app: App, revision: Revision) -> None:
    for service in revision.services.values():
        if (name := service.get("container_name")) and containers.is_foreign(app, name):
            raise AppError(f"it has a container named {name} already", hint="remove that one")
    if any(not container.definition for container in containers.find(app)):
        hint = f"run `sudo docker compose -p {app.name} down` there"
        raise AppError(f"a Compose project named {app.name} was started by hand", hint=hint)


def _outdated_data(app: App, offer: Offer) -> list[DataPath]:
    """Return what an earlier move has left here, and reject any other data that is in the way."""
    in_the_way = list(_existing(app, offer))
    left = departure.read(app)
    # The data of a machine that was silent or removed has what no backup has.
    earlier = app.revision(left.revision) if left and left.to and not left.taken_over else None
    declared = earlier.model.get("volumes", {}).values() if earlier else ()
    external = {volume["name"] for volume in declared if volume.get("external")}
    needed = {place.path for place in in_the_way}
    outdated = [
        place
        for place in (_data_of(app, earlier)[0] if earlier else ())
        if place.path in needed or not (place.kind == Kind.PATH or place.name in external)
        if all(status.st_ctime <= departure.since(app) for _, status in data_paths.files(place))
    ]
    for place in in_the_way:
        if place.has_data() and place.path not in {other.path for other in outdated}:
            is_volume = place.kind == Kind.VOLUME
            command = f"docker volume rm {place.name}" if is_volume else f"rm -r {place.path}"
            hint = f"if you no longer need that, run `sudo {command}` there"
            raise AppError(f"it has other data in {place.title}", hint=hint)
    _check_no_other_writer(app, [*in_the_way, *outdated])
    return outdated


def _existing(app: App, offer: Offer) -> Iterator[DataPath]:
    for place in offer.places:
        if place.kind == Kind.ANONYMOUS:  # it gets a new one
            continue
        path = data_paths.locate(app, place, offer.revision, ())
        if path and (here := data_paths.describe(place.kind, place.name, path)):
            yield here


def _check_space(app: App, offer: Offer, outdated: Sequence[DataPath]) -> None:
    system = app.system
    docker_root = system.path(system.output("/usr/lib/proa/docker-root").strip())
    distinct = {image["Id"]: image.get("Size", 0) for image in offer.image_info.values()}
    sizes = [
        (docker_root, size) for key, size in distinct.items() if not images.describe(system, key)
    ]
    for place, size in zip(offer.places, offer.sizes, strict=True):
        by_kind = {Kind.DATA.value: app.data, Kind.PATH.value: Path(place.name)}
        sizes.append((by_kind.get(place.kind, docker_root), size))
    for place in outdated:
        freed = sum(status.st_blocks * 512 for _, status in data_paths.files(place))
        sizes.append((Path(place.path), -freed))
    disks: dict[int, tuple[Path, int]] = {}
    for path, size in sizes:
        existing = next(parent for parent in (path, *path.parents) if parent.exists())
        device = existing.stat().st_dev
        disks[device] = (existing, disks.get(device, (existing, 0))[1] + size)
    for path, size in disks.values():
        if size > (room := max(snapshots.room(path), 0)):
            raise AppError(
                f"it needs {size_words(size)} at {path}, and has room for {size_words(room)}",
                hint="delete something there, or enlarge its disk",
            )


def _check_memory(app: App, offer: Offer) -> None:
    found = re.search(r"MemAvailable: *(\d+) kB", app.system.text("/proc/meminfo"))
    if found and offer.memory > (available := 1024 * int(found[1])):
        raise AppError(
            f"{app.name} uses {size_words(offer.memory)} of memory,"
            f" and only {size_words(available)} is available",
            hint="choose a larger machine, or move another application away first",
        )
