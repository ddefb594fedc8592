"""Decide which service has each shared port, and whether it can be shared. No disk or network."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from proa.machine.apps import addresses, model, ports
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import Model, Revision
from proa.wire import fleet_map
from proa.wire.fleet_map import FleetMap, Share

_LABEL = "proa.service"
_RENAME = "deploy it with another --name"


def resolve(project: Model, shares: Sequence[Share], images: Mapping[str, Model]) -> list[Share]:
    """Return the shares with their services. ``images`` describes the images that are known."""
    jobs = model.jobs(project)
    services = {
        name: service
        for name, service in project["services"].items()
        if name not in jobs and model.replicas(service)
    }
    resolved = [replace(share, service=_service(share, services, images)) for share in shares]
    for share in resolved:
        owner = project["services"][model.network_owner(project, share.service)]
        if (mode := owner.get("network_mode", "bridge")) == "host":
            raise AppError(
                f"share: {share.service} uses the machine's network, so its port is not private",
                hint="remove its `network_mode`",
            )
        if mode != "bridge" or model.replicas(owner) != 1:
            message = f"share: {share.service} needs one container in a network"
            raise AppError(message, hint="remove its `replicas`, `scale` or `network_mode`")
    return resolved


def _service(share: Share, services: Model, images: Mapping[str, Model]) -> str:
    if share.service in services:
        return share.service
    if share.service:
        message = f"share: there is no service {share.service} that keeps running"
        raise AppError(message, hint=f"services: {', '.join(sorted(services))}")
    offered = {
        name: _ports(name, services[name], images.get(name, {})) for name in sorted(services)
    }
    matching = [name for name in offered if share.port in offered[name]]
    unseen = [name for name in offered if name not in images and not services[name].get("expose")]
    if len(candidates := matching or unseen) == 1:
        return candidates[0]
    hint = f'name the service, such as "{(candidates or [*offered, "db"])[0]}:{share.port}"'
    if matching:
        raise AppError(f"share: port {share.port} may mean {' or '.join(matching)}", hint=hint)
    if unseen:
        message = f"share: only the images of {', '.join(unseen)} show which has port {share.port}"
        raise AppError(message, hint=hint)
    known = ", ".join(f"{name}:{port}" for name in offered for port in sorted(offered[name]))
    raise AppError(
        f"share: no service has port {share.port}",
        hint=f"the ports are {known}; for another one, {hint}" if known else hint,
    )


def _ports(name: str, service: Model, image: Model) -> set[int]:
    published = (
        entry.target for entry in ports.published(name, service) if entry.protocol == "tcp"
    )
    return {*ports.exposed(service, image), *published}


def check(app: str, revision: Revision, others: Mapping[str, Revision], known: FleetMap) -> None:
    """Raise :class:`AppError` if a name or an address would have two meanings.

    ``others`` are the machine's other applications.
    """
    shared = {
        other: shares
        for other in known.apps.keys() - {app}
        if (shares := [share for copy in known.copies(other).values() for share in copy.shares])
    }
    if taken := sorted(labels(revision) & shared.keys()):
        message = f"the label {_LABEL}={taken[0]} needs the name of the application {taken[0]}"
        raise AppError(f"{message}, which shares a port", hint="choose another name in the label")
    if not (own := revision.settings.share):
        return
    if any(app in share.apps for share in own):
        hint = "its own services reach each other by their names"
        raise AppError(f"share: {app} cannot share a port with itself", hint=hint)
    for name, other in {app: revision, **others}.items():
        if app in labels(other):
            message = f"share: {name} has the label {_LABEL}={app}"
            message += f", which also needs the name {fleet_map.service_name(app)}"
            raise AppError(message, hint="remove or change that label")
    transit = {fleet_map.transit_port(app, share.port) for share in own}
    for name, shares in sorted(shared.items()):
        has_same_address = fleet_map.service_address(name) == fleet_map.service_address(app)
        if has_same_address or transit & {fleet_map.transit_port(name, s.port) for s in shares}:
            message = f"share: the names {app} and {name} lead to the same private address"
            raise AppError(message, hint=_RENAME)


def labels(revision: Revision) -> set[str]:
    """Return the names that a revision's labels announce in the cluster."""
    values = (service.get("labels", {}).get(_LABEL, "") for service in revision.services.values())
    return {label.partition(":")[0] for label in values}


def check_single(app: str, elsewhere: Collection[str]) -> None:
    """Reject an application with data and shared ports that also runs ``elsewhere``."""
    if elsewhere:
        raise AppError(
            f"share: {app} has data and would also run on {', '.join(sorted(elsewhere))},"
            " so its clients would write to different copies",
            hint=f"run it on one machine; `proa apps move {app} MACHINE` changes which one",
        )


def warnings(app: str, revision: Revision, known: FleetMap) -> Iterator[str]:
    """Yield why a connection that the owner seems to expect will not work."""
    for name in sorted({name for share in revision.settings.share for name in share.apps}):
        if not known.copies(name):
            yield f"{app} shares a port with {name}, which is not deployed yet"
    for provider in sorted(known.apps.keys() - {app}):
        shares = [share for copy in known.copies(provider).values() for share in copy.shares]
        host = fleet_map.service_name(provider)
        users = [name for name, keys in revision.services.items() if host in json.dumps(keys)]
        if not (shares and users):
            continue
        if not any(app in share.apps for share in shares):
            yield f"{users[0]} uses {host}, but {provider} does not name {app} in its `share`"
            continue
        for name in users:
            if reason := _why_excluded(revision.model, name):
                yield f"{name} may not reach {host}, because {reason}"


def _why_excluded(project: Model, name: str) -> str:
    service = project["services"][model.network_owner(project, name)]
    if "network_mode" in service:
        return f"it has the network mode {service['network_mode']}"
    ways_out = [key for key in service["networks"] if not project["networks"][key].get("internal")]
    if foreign := [key for key in ways_out if key not in addresses.own_bridges(project)]:
        return f"the network {foreign[0]} is not the application's own"
    return "" if ways_out else "its networks are internal"
