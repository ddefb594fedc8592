"""Ask the machine what :mod:`risks` needs, and reject or announce a revision's risks."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from proa.machine.apps import departure, engine, images
from proa.machine.apps.data import data_paths, mounts, risks, upgrade, volumes
from proa.machine.apps.data.risks import Finding, Storage
from proa.machine.apps.databases import servers, sqlite, versions
from proa.machine.apps.errors import Reporter
from proa.machine.apps.source import Source
from proa.machine.apps.store import App, Model, Revision
from proa.wire.apps import Risk


def with_data(
    app: App, revision: Revision, image_info: Mapping[str, Model], allowed: Collection[str]
) -> Revision:
    """Return a new revision with the volumes, mounts and directories of the earlier ones."""
    current = app.current()
    revision = replace(revision, model=upgrade.keeping_directories(app, revision.model, image_info))
    revision = volumes.inherited(app, revision, image_info)
    keeps_mounts = current is not None and Risk.NEW_VOLUMES not in allowed
    return mounts.recorded(app, revision, current.mounts if current and keeps_mounts else ())


def check(
    app: App,
    revision: Revision,
    image_info: Mapping[str, Model],
    reporter: Reporter,
    *,
    allowed: Collection[str],
    project: Source | None = None,
) -> None:
    """Raise :class:`AppError` for a risk that is not ``allowed``, and warn about the others."""
    mounts.check(app.system, revision)
    data_paths.excluded_paths(app, revision)
    findings = list(_findings(app, revision, image_info, project))
    risks.check(findings, allowed)
    for finding in findings:
        reporter.note(finding.sentence)


def _findings(
    app: App, new: Revision, image_info: Mapping[str, Model], project: Source | None
) -> Iterator[Finding]:
    old = app.current()
    if old is None:
        origin = app.state().origin
        has_leftovers = any(data_path.has_data() for data_path in data_paths.find(app, new, ())[0])
        if has_leftovers and (left := departure.read(app) or departure.by_map(app)):
            sentence = f"{app.name} would start with old data, because {left.describe()}"
            advice = f"`proa apps move {app.name} MACHINE` brings it back with its present data"
            yield Finding(sentence, Risk.OLD_DATA, advice)
        elif origin and new.origin and origin != new.origin and has_leftovers:
            yield Finding(f"it gets the data that the removed {app.name} from {origin} has left")
        return
    if project is not None:
        yield from risks.of_project(app.name, new, old)
        yield from risks.of_secrets(new, old, project.unset)
        yield from _emptied_files(project, old)
    upgrades = upgrade.find(app, new, image_info)
    yield from (Finding(str(planned)) for planned in upgrades)
    converted = {planned.service for planned in upgrades}
    before = {
        name: images.describe(app.system, pin.reference) or {} for name, pin in old.images.items()
    }
    others = {name: service for name, service in new.services.items() if name not in converted}
    yield from risks.of_formats(replace(new, model={"services": others}), old, image_info, before)
    new_storage = risks.storage(new, image_info)
    carried = {planned.old.path for planned in upgrades}
    used = risks.storage(old, {})
    seeded = {str(app.data / path) for path in new.seeds}
    has_data = {
        entry.source
        for entry in (*new_storage, *used)
        if _has_data(app, entry) and (top := _path(app, entry))
        if not any(path.is_relative_to(top) for path in carried)  # an upgrade moves that data
    }
    yield from risks.of_volumes(new_storage, used, has_data | seeded)


def _emptied_files(project: Source, old: Revision) -> Iterator[Finding]:
    for name, secret in project.model.get("secrets", {}).items():
        kept = Path(secret.get("file", "/"))
        after = project.trees.get(kept.name, kept)
        before = Path(old.model.get("secrets", {}).get(name, {}).get("file", "/"))
        if before.is_file() and after.is_file() and _is_blank(after) and not _is_blank(before):
            sentence = f"the secret {name} would lose the value of revision {old.number}"
            yield Finding(sentence, Risk.EMPTY_SECRETS, "fill its file, or set its variable")


def _is_blank(file: Path) -> bool:
    with file.open("rb") as stream:
        return not stream.read(100).strip()


def _path(app: App, entry: Storage) -> Path | None:
    if entry.source.startswith("/"):
        return Path(entry.source).resolve()
    volume = engine.inspect(app.system, f"volumes/{entry.source}") if entry.source else None
    return data_paths.directory_of(volume) if volume else None


def _has_data(app: App, entry: Storage) -> bool:
    path = _path(app, entry)
    if path is None:
        return False
    is_own = not entry.source.startswith("/") or path.is_relative_to(app.data.resolve())
    if not is_own and not data_paths.is_plain_data(path):
        return False
    with contextlib.suppress(FileNotFoundError):
        return any(path.iterdir()) if path.is_dir() else path.stat().st_size > 0
    return False


def databases(app: App, revision: Revision, image_info: Mapping[str, Model]) -> tuple[str, ...]:
    """Return the services that keep a database on this machine, as far as that can be known."""
    services = set()
    for name, service in revision.services.items():
        series = versions.series(service, image_info.get(name, {}))
        has_login = any(
            key.startswith(("POSTGRES_PASSWORD", "MYSQL_ROOT_PASSWORD", "MARIADB_ROOT_PASSWORD"))
            for key in service.get("environment", ())
        )
        is_server = has_login and bool(service.get("volumes")) and not service.get("depends_on")
        if (series and series.engine != versions.REDIS) or is_server:
            services.add(name)
    for entry in risks.storage(revision, image_info):
        if entry.is_writable and _has_data(app, entry) and (path := _path(app, entry)):
            data_path = data_paths.DataPath(kind="", name="", path=str(path))
            if any(servers.data_directories(path)) or any(sqlite.find(data_path)):
                services.add(entry.service)
    return tuple(sorted(services))
