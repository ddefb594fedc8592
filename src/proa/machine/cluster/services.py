"""Find the services of this machine that the cluster should know by name.

A service is a container with the label ``proa.service``, or a file in ``/etc/proa/services``, which
the cloud-config writes from ``proa.services``.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from proa.machine.system import docker, kubernetes
from proa.machine.system.assignments import assignments
from proa.machine.system.disk import listing
from proa.machine.system.machine import System

SERVICES = "/proa/services/"
"""The prefix of keys that describe the services, as ``NAME/MACHINE:PORT``."""

LABEL = "proa.service"
KEEP_LABEL = "proa.keep"
NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")

_DIRECTORY = "/etc/proa/services"
_CHECK_SECONDS = 5


@dataclass(frozen=True, order=True)
class Service:
    """A service that runs on this machine and is healthy."""

    name: str
    port: int
    keep: int = 0
    """How many machines must keep running it while others reboot."""


async def find(system: System) -> frozenset[Service]:
    """Return the healthy services of this machine."""
    declared = _declared(system)
    healthy = await asyncio.gather(*(_is_healthy(system, values) for _, values in declared))
    services = {
        Service(name, int(values["PORT"]), int(values.get("KEEP", "0")))
        for (name, values), passed in zip(declared, healthy, strict=True)
        if passed
    }
    return frozenset(services.union(containers(await _running_containers(system))))


async def ports(system: System) -> set[int]:
    """Return the ports of this machine's services, even of those that are not healthy yet."""
    running = containers(await _running_containers(system), only_healthy=False)
    declared = {int(values["PORT"]) for _, values in _declared(system)}
    between_nodes = kubernetes.NODE_PORTS if kubernetes.is_enabled(system) else ()
    return {*declared, *between_nodes, *(service.port for service in running)}


def _declared(system: System) -> list[tuple[str, dict[str, str]]]:
    return [(path.name, assignments(path.read_text())) for path in listing(system.path(_DIRECTORY))]


async def keys(system: System, machine: str, address: str) -> dict[str, str]:
    """Return the keys and values that announce the healthy services of this machine."""
    announced = {}
    for service in await find(system):
        document: dict[str, object] = {"address": address, "port": service.port}
        if service.keep:
            document["keep"] = service.keep
        announced[f"{SERVICES}{service.name}/{machine}:{service.port}"] = json.dumps(document)
    return announced


async def _is_healthy(system: System, values: Mapping[str, str]) -> bool:
    if unit := values.get("UNIT"):
        result = await asyncio.to_thread(system.run, ["systemctl", "is-active", "--", unit], 10)
        if result.code != 0:
            return False
    if check := values.get("CHECK"):
        command = ["/bin/sh", "-c", check]
        return (await asyncio.to_thread(system.run, command, _CHECK_SECONDS)).code == 0
    return True


async def _running_containers(system: System) -> Any:
    """Return Docker's description of the running containers with our label."""
    if not docker.has_process(system):
        return []
    query = {"filters": {"label": [LABEL], "status": ["running"]}}
    try:
        return await asyncio.to_thread(
            docker.inspect, system, "containers/json", seconds=_CHECK_SECONDS, **query
        )
    except docker.NoAnswer:
        return []  # only services that are known to run are announced


def containers(inspected: Any, *, only_healthy: bool = True) -> Iterator[Service]:
    """Yield the services in Docker's list of containers.

    The label is the service's name, or NAME:PORT if the container has several ports.
    """
    for container in inspected:
        status = container["Status"]
        if only_healthy and ("(unhealthy)" in status or "(health: starting)" in status):
            continue
        name, _, port = container["Labels"][LABEL].partition(":")
        published = sorted(
            entry["PublicPort"] for entry in container.get("Ports", ()) if "PublicPort" in entry
        )
        if port.isdecimal():
            published = [int(port)]
        keep = container["Labels"].get(KEEP_LABEL, "")
        if NAME.fullmatch(name) and published:
            yield Service(name, published[0], int(keep) if keep.isdecimal() else 0)
