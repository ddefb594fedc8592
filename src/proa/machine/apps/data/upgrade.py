"""Convert the data of PostgreSQL for a new major version: the old image dumps, the new one loads.

The application is stopped meanwhile, and has a snapshot, so any failure returns to the old files.
"""

from __future__ import annotations

import copy
import os
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import IO, Any, cast

from proa.machine.apps import engine, trees
from proa.machine.apps.data import data_paths, snapshots
from proa.machine.apps.data.data_paths import DataPath
from proa.machine.apps.databases import dumps, servers, versions
from proa.machine.apps.databases.dumps import Dump
from proa.machine.apps.databases.servers import Server
from proa.machine.apps.errors import AppError, Reporter, Unavailable
from proa.machine.apps.store import App, Model, Revision
from proa.machine.health.containers import HELPER
from proa.machine.system import disk, docker

_START_SECONDS = 1800
_CONVERTED = "proa-converted"
_SETTINGS = ("postgresql.conf", "postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf")


@dataclass(frozen=True)
class Cluster:
    """The data directory of a service's present container."""

    container: Model
    directory: str
    """In the container."""
    path: Path
    """On the machine."""
    major: int


@dataclass(frozen=True)
class Upgrade:
    """A service whose image has a later major version than its data."""

    service: str
    old: Cluster
    major: int

    def __str__(self) -> str:
        return (
            f"{self.service}: converts its data from PostgreSQL {self.old.major} to {self.major},"
            " while the application is stopped; only `proa apps rollback --with-data` undoes that"
        )


def clusters(app: App) -> dict[str, Cluster]:
    """Return the data directories of PostgreSQL's images, by service."""
    by_service = {}
    for container in data_paths.inspect(app):
        variables = versions.variables(container)
        directory = variables.get("PGDATA", "") if "PG_MAJOR" in variables else ""
        path = data_paths.behind(app, container, PurePosixPath(directory)) if directory else None
        if path is not None and (major := _major_of(path)):
            service = container["Config"]["Labels"]["com.docker.compose.service"]
            by_service[service] = Cluster(container, directory, path, major)
    return by_service


def _major_of(path: Path) -> int:
    text = (disk.read(path / "PG_VERSION") or b"").strip().partition(b".")[0]
    return int(text) if text.isdigit() else 0


def _major_in(image: Model) -> int:
    text = versions.variables(image).get("PG_MAJOR", "").partition(".")[0]
    return int(text) if text.isdigit() else 0


def keeping_directories(app: App, project: Model, images: Mapping[str, Model]) -> Model:
    """Return a project whose databases stay in their mounts, although an image has moved them.

    The images of PostgreSQL 18 no longer use /var/lib/postgresql/data, which most files mount.
    """
    changed: dict[str, Any] = copy.deepcopy(dict(project))
    for name, cluster in clusters(app).items():
        service = changed["services"].get(name, {})
        of_image = versions.variables(images.get(name, {})).get("PGDATA")
        if not service or "PGDATA" in service.get("environment", {}):
            continue
        if name not in images:  # a dry run assumes that the image is the same
            of_image = versions.variables(_image_of(app, cluster.container)).get("PGDATA")
        if of_image and _is_mounted(service, cluster.directory) > _is_mounted(service, of_image):
            service.setdefault("environment", {})["PGDATA"] = cluster.directory
    return changed


def _image_of(app: App, container: Model) -> Model:
    return engine.inspect(app.system, f"images/{container['Image']}/json") or {}


def _is_mounted(service: Model, directory: str) -> bool:
    targets = (mount["target"] for mount in service.get("volumes", ()) if mount.get("source"))
    return any(map(PurePosixPath(directory).is_relative_to, targets))


def find(app: App, revision: Revision, images: Mapping[str, Model]) -> list[Upgrade]:
    """Return the upgrades that a revision needs. Raise :class:`AppError` for a downgrade."""
    upgrades = []
    for name, cluster in clusters(app).items():
        major = _major_in(images.get(name, {})) if name in revision.services else 0
        if major > cluster.major:
            upgrades.append(Upgrade(name, cluster, major))
        elif 0 < major < cluster.major and _own_major(app, revision, name, images[name]) != major:
            raise AppError(
                f"PostgreSQL {major} cannot read the data of {name}, which is from {cluster.major}",
                hint=f"`proa apps rollback {app.name} --with-data` returns to the earlier data",
            )
    return upgrades


def _own_major(app: App, revision: Revision, name: str, image: Model) -> int:
    """Return the version of the data that a service would start with, or 0."""
    variables = versions.variables(image) | revision.services[name].get("environment", {})
    paths = data_paths.in_service(
        app, revision, name, PurePosixPath(variables.get("PGDATA") or "/")
    )
    return _major_of(paths[0]) if paths else 0


def check_covered(upgrade: Upgrade, saved: Sequence[DataPath]) -> None:
    """Raise :class:`Unavailable` unless a snapshot with these data paths could undo an upgrade."""
    for data_path in saved:
        excluded = (Path(data_path.path, relative) for relative in data_path.excluded)
        overlaps = any(_overlap(path, upgrade.old.path) for path in excluded)
        if upgrade.old.path.is_relative_to(data_path.path) and not overlaps:
            return
    raise Unavailable(
        f"PostgreSQL {upgrade.major} needs a snapshot of the data of {upgrade.service} first",
        hint="free as much disk space as that data takes, and do not exclude it",
    )


def _overlap(first: Path, second: Path) -> bool:
    return first.is_relative_to(second) or second.is_relative_to(first)


def stop_helpers(app: App) -> None:
    """Remove the containers of an upgrade or a restore that was interrupted."""
    docker.run(app.system, "rm", "--force", _old_server(app), seconds=600)
    dumps.stop_loading(app)


def _old_server(app: App) -> str:
    return f"proa-upgrade-{app.name}"


def convert(app: App, upgrade: Upgrade, container: Model, reporter: Reporter) -> None:
    """Give the new, stopped ``container`` of a service the data of its old one."""
    old = upgrade.old
    directory = versions.variables(container)["PGDATA"]
    path = data_paths.behind(app, container, PurePosixPath(directory))
    if path is None:
        raise AppError(f"{upgrade.service} has no volume at {directory}")
    is_taken = not _overlap(path, old.path) and _major_of(path) != 0
    if is_taken and not (path / _CONVERTED).exists():  # the owner has moved the data by hand
        reporter.note(f"{upgrade.service} already has a database in {directory}, and uses that")
        return
    with snapshots.scratch(app) as scratch_id:
        file = snapshots.directory(app, scratch_id) / "dump.zst"
        reporter.progress(f"dumping PostgreSQL {old.major} in {upgrade.service}")
        dump = _dump(app, upgrade, file)
        settings = {name: _read_setting(old.path / name) for name in _SETTINGS}
        _retire(old.path, path)
        _create_directory(path, dump)
        if is_taken:  # by a conversion that was undone
            _empty(path)
        reporter.progress(f"loading the dump into PostgreSQL {upgrade.major}")
        with subprocess.Popen(["zstd", "-qdc", file], stdout=subprocess.PIPE) as unpacking:
            new = replace(dump, program="postgres", directory=directory)
            dumps.load(app, new, cast(IO[bytes], unpacking.stdout), container, path)
        if unpacking.returncode != 0:
            raise AppError(f"the dump of {upgrade.service} cannot be read")
    for name, content in {**settings, _CONVERTED: b""}.items():
        if content is not None:
            app.system.files.replace(path / name, content, 0o600)
            os.lchown(path / name, dump.uid, dump.gid)
    app.system.output("sync")


def _read_setting(file: Path) -> bytes | None:
    return None if file.is_symlink() else disk.read(file)


def _dump(app: App, upgrade: Upgrade, file: Path) -> Dump:
    """Dump the old data with a server like the old one, but without a network."""
    old = upgrade.old.container
    name = _old_server(app)
    stop_helpers(app)
    (upgrade.old.path / "postmaster.pid").unlink(missing_ok=True)  # a killed server has left it
    mounts = [
        {
            "Type": mount["Type"],
            "Source": mount.get("Name") or mount["Source"],
            "Target": mount["Destination"],
            "ReadOnly": not mount["RW"],
        }
        for mount in old["Mounts"]
        if mount["Type"] in ("bind", "volume")
    ]
    keys = ("Env", "Cmd", "Entrypoint", "User", "StopSignal")
    kept = {key: old["Config"].get(key) for key in keys}
    settings = {
        **kept,
        "Image": old["Image"],
        "Labels": {HELPER: ""},
        "Healthcheck": {"Test": ["NONE"]},
        "HostConfig": {"NetworkMode": "none", "Mounts": mounts, "ShmSize": 1 << 30},
    }
    if problem := docker.create_container(app.system, name, settings):
        raise AppError(f"cannot create {name}", output=problem)
    try:
        docker.output(app.system, "start", name, seconds=600)
        return dumps.write(_wait_for_server(app, upgrade), file)
    finally:
        docker.run(app.system, "stop", "--time=600", name, seconds=660)
        stop_helpers(app)


def _wait_for_server(app: App, upgrade: Upgrade) -> Server:
    name = _old_server(app)
    deadline = app.system.monotonic() + _START_SECONDS
    while app.system.monotonic() < deadline:
        container = engine.inspect(app.system, f"containers/{name}/json")
        if container["State"]["Status"] != "running":
            break
        for server in servers.find(app, {upgrade.service: container}):
            if (disk.read(server.path / "postmaster.pid") or b"").split()[-1:] == [b"ready"]:
                return server
        app.system.sleep(0.2)
    output = docker.run(app.system, "logs", "--tail=15", name, seconds=60).output
    raise AppError(f"PostgreSQL {upgrade.old.major} does not start", output=output)


def _retire(old: Path, new: Path) -> None:
    """Make sure that no server starts with the old files, which would lack all later writes."""
    if not _overlap(old, new):
        (old / "PG_VERSION").rename(old / "PG_VERSION.replaced")
        return
    _empty(old)
    if new != old:
        old.chmod(0o755)


def _empty(directory: Path) -> None:
    for entry in disk.listing(directory):
        if entry.name != "lost+found" and not entry.is_mount():
            trees.remove(entry)


def _create_directory(path: Path, dump: Dump) -> None:
    if not path.parent.exists():
        _create_directory(path.parent, dump)
        path.parent.chmod(0o755)
    path.mkdir(exist_ok=True)
    os.chown(path, dump.uid, dump.gid)
    path.chmod(0o700)
