"""Find the services that write by themselves, without waiting for a request."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from proa.machine.apps import model
from proa.machine.apps.containers import Container
from proa.machine.apps.store import Model, Revision
from proa.machine.system.machine import System

_LISTENING = "0A"
_DOCKER_DNS = "0B00007F:"
_ACCEPTS_CONNECTIONS = "00010000"


def find(
    system: System, revision: Revision, images: Mapping[str, Model], present: Sequence[Container]
) -> set[str]:
    """Return the services that nothing depends on, and that listen on no socket.

    The ``present`` containers show that. For a new service, its definition must suffice.
    """
    entrances = {route.service for route in revision.routes} | model.sharing(revision)
    entrances |= {name for name, service in revision.services.items() if service.get("ports")}
    needed = entrances | model.dependencies(revision.model, revision.services)
    workers = set()
    for name in revision.services.keys() - needed:
        own = [entry for entry in present if entry.service == name and not entry.is_job]
        if own:
            running = [entry for entry in own if entry.status == "running"]
            is_worker = bool(running) and not any(_listens(system, entry) for entry in running)
        else:
            is_worker = _looks_like_worker(revision, images, name, entrances)
        if is_worker:
            workers.add(name)
    return workers


def listening(system: System, present: Sequence[Container]) -> set[str]:
    """Return the services that run, and in whose network something listens."""
    running = (entry for entry in present if entry.status == "running" and not entry.is_job)
    return {entry.service for entry in running if _listens(system, entry)}


def _looks_like_worker(
    revision: Revision, images: Mapping[str, Model], name: str, entrances: set[str]
) -> bool:
    service = revision.services[name]
    if service.get("expose") or model.own_restart_policy(service) == "no":
        return False
    ports = {key: image.get("Config", {}).get("ExposedPorts") for key, image in images.items()}
    has_image_of_server = any(ports.get(name) == ports.get(other) for other in entrances)
    return not ports.get(name) or (has_image_of_server and bool(service.get("command")))


def _listens(system: System, container: Container) -> bool:
    def rows(table: str) -> list[list[str]]:
        lines = system.text(f"/proc/{container.pid}/net/{table}").splitlines()[1:]
        return [line.split() for line in lines]

    ports = (row for row in (*rows("tcp"), *rows("tcp6")) if row[3] == _LISTENING)
    has_port = any(not row[1].startswith(_DOCKER_DNS) for row in ports)
    return has_port or any(row[3] == _ACCEPTS_CONNECTIONS for row in rows("unix") if row[3:])
