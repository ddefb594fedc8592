"""Make the next revision from a Compose project, or reject it. Nothing that runs changes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from proa.machine.apps import (
    containers,
    copies,
    engine,
    initial_files,
    ports,
    routes,
    source,
    store,
)
from proa.machine.apps.checks import mount_check, port_check, resources, share_check, validation
from proa.machine.apps.data import data_paths, risk_check, volumes
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.model import build_hashes
from proa.machine.apps.schedule import services
from proa.machine.apps.source import Source
from proa.machine.apps.store import App, Model, Revision
from proa.machine.fleet import store as map_store
from proa.machine.system import firewall, zone
from proa.wire import app_settings
from proa.wire.apps import Pin, Risk, Task

_FOR_SHARING = ("/usr/sbin/knotd", "/usr/sbin/nft", "/usr/sbin/iptables")


def read_project(app: App, task: Task, unpacked: Path, reporter: Reporter) -> Source:
    """Return the project, and report all that can be known without its images."""
    project = source.read(app, task, unpacked)
    schedule = read_settings(app, task, project).schedule
    project = replace(project, model=services.without_containers(project.model, schedule))
    for kind in ("volume", "network"):
        for key, definition in project.model.get(f"{kind}s", {}).items():
            existing = engine.inspect(app.system, f"{kind}s/{definition['name']}")
            if existing is not None and not definition.get("external"):
                validation.check_existing(kind, key, definition, existing)
    initial_files.check(app, project.seeds, project.trees)
    if project.ignored:
        reporter.note(f"Compose ignores {', '.join(project.ignored)}")
    if project.unset:
        reporter.note(f"these variables are not set, so they are empty: {', '.join(project.unset)}")
    if project.missing:
        reporter.note(f"these mounts do not exist, so they are empty: {', '.join(project.missing)}")
    if (current := app.current()) and not task.declaration and not task.drops_options:
        validation.check_selection(task.selection, current)
    for service in project.model["services"].values():
        if (name := service.get("container_name")) and containers.is_foreign(app, name):
            hint = "remove container_name from the Compose file, or remove that container"
            raise AppError(f"this machine already has a container named {name}", hint=hint)
    if not app.state().current and any(
        not container.definition for container in containers.find(app)
    ):
        raise AppError(
            f"a Compose project named {app.name} was started by hand on this machine",
            hint=f"run `sudo docker compose -p {app.name} down` there, which keeps its volumes,"
            " or deploy with another --name",
        )
    resources.check(app, project.model, project.builds)
    return project


def remembered_options(app: App) -> Mapping[str, Any]:
    """Return the options of the current revision, or else those of the last attempt."""
    revisions = app.revisions()
    last = app.current() or (revisions[-1] if revisions else None)
    return last.remembered if last else {}


def read_settings(app: App, task: Task, project: Source) -> app_settings.Settings:
    """Return the settings that a deployment of the project would have."""
    return app_settings.read(_settings(app, task, project)[0])


def _settings(app: App, task: Task, project: Source) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return all settings, and the options among them that later deployments keep."""
    earlier = remembered_options(app) if task.remembered is None else task.remembered
    kept = {key: value for key, value in earlier.items() if key not in project.x_proa}
    options = {**kept, **task.options}
    return {**project.x_proa, **options}, options


def make(
    app: App,
    task: Task,
    project: Source,
    pins: Mapping[str, Pin],
    image_info: Mapping[str, Model],
    reporter: Reporter,
) -> Revision:
    """Return the next revision, or raise :class:`AppError` if it cannot run here."""
    x_proa, remembered = _settings(app, task, project)
    for settings in (x_proa, remembered):
        if "backup" in settings:  # its URL may have a password
            settings["backup"] = app_settings.read(settings).backup
    if shares := share_check.resolve(project.model, app_settings.read(x_proa).share, image_info):
        x_proa["share"] = {f"{share.service}:{share.port}": list(share.apps) for share in shares}
    current = app.current()
    domains = app_settings.read(x_proa).domain
    earlier = current.routes if current else task.routes
    new_routes = routes.choose(project.model, domains, image_info, earlier)
    model = routes.without_proxied_ports(project.model, new_routes)
    revision = Revision(
        number=max(task.revision, app.state().highest + 1),
        time=app.system.now(),
        user=task.user,
        declaration=task.declaration,
        model=model,
        x_proa=x_proa,
        remembered=remembered,
        selection=task.selection,
        origin=task.origin,
        named_files=task.named_files,
        images=pins,
        builds=build_hashes(project.builds),
        routes=new_routes,
        trees=tuple(project.trees),
        seeds=project.seeds,
        permanent=current.permanent if current else (),
        successful=current.successful if current else (),
    )
    revision = revision.with_source(task.source_hash, current)
    # A declaration has no options, and its entry is what the owner has asked for.
    allowed = tuple(Risk) if task.declaration else task.allowed
    revision = risk_check.with_data(app, revision, image_info, task.allowed)
    others = other_apps(app)
    validation.check(revision, others, image_info)
    risk_check.check(app, revision, image_info, reporter, allowed=allowed, project=project)
    port_check.check(app, revision, others, image_info)
    mount_check.check(app, project, image_info)
    _check_shares(app, task, revision, image_info, reporter)
    for route in routes.published_by_guess(project.model, domains, new_routes):
        reporter.note(
            f"{route.url} makes {route.service} public, although the file keeps its port private;"
            f" name a service with --domain {route.name}=SERVICE"
        )
    for warning in ports.warnings(ports.describe(revision, firewall.read_state(app.system))):
        reporter.note(warning)
    return replace(revision, changes=validation.changes(revision, current))


def _check_shares(
    app: App, task: Task, revision: Revision, image_info: Mapping[str, Model], reporter: Reporter
) -> None:
    known = copies.current_map(app.system)
    share_check.check(app.name, revision, other_apps(app), known)
    if revision.settings.share:
        if lacking := [path for path in _FOR_SHARING if not app.system.path(path).exists()]:
            hint = "keep the packages knot, nftables and iptables in the recipe"
            raise AppError(f"share: this release has no {lacking[0]}", hint=hint)
        current = app.current()
        has_own_label = current is not None and app.name in share_check.labels(current)
        if app.name in zone.cluster_services(app.system) and not has_own_label:
            message = f"share: the cluster already has a service named {app.name}"
            raise AppError(message, hint="rename that service; `proactl cluster` shows where it is")
        if _has_data(app, revision, image_info):
            elsewhere = {*task.other_machines, *known.copies(app.name)}
            share_check.check_single(app.name, elsewhere - {map_store.own_name(app.system)})
    for warning in share_check.warnings(app.name, revision, known):
        reporter.note(warning)


def _has_data(app: App, revision: Revision, image_info: Mapping[str, Model]) -> bool:
    """Also count the unnamed volumes that its images will get."""
    unnamed = {
        name: dict.fromkeys(volumes.unnamed_targets(service, image_info.get(name, {})), "")
        for name, service in revision.services.items()
        if volumes.can_be_recorded(revision, name)
    }
    return data_paths.is_stateful(app, replace(revision, volumes=unnamed))


def other_apps(app: App) -> dict[str, Revision]:
    """Return the current revisions of the machine's other applications, by name."""
    revisions = (
        (other.name, other.current()) for other in store.all_apps(app.system) if other != app
    )
    return {name: revision for name, revision in revisions if revision is not None}
