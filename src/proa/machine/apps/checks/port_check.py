"""Ask the machine who uses its ports, and reject a revision that cannot get its own."""

from __future__ import annotations

import errno
import re
import socket
from collections.abc import Iterator, Mapping, Sequence

from proa.machine.apps import engine, model, ports, routes, store
from proa.machine.apps.errors import AppError
from proa.machine.apps.ports import Binding
from proa.machine.apps.store import App, Model, Revision
from proa.machine.apps.web import moved, proxy
from proa.machine.health import addresses
from proa.machine.system.machine import System

_OF_DOCKER = ("docker-proxy", "dockerd")
"""They hold the published ports, and Docker's list says for which container."""


def check(
    app: App, revision: Revision, others: Mapping[str, Revision], images: Mapping[str, Model]
) -> None:
    """Raise :class:`AppError` if a port is taken, or the machine lacks its address."""
    _check_own_proxy(app, revision, others, images)
    if routes.web_publishers(revision.model) or ports.own_proxy(revision, images):
        _check_forwarding(app)
    wanted = ports.bindings(revision)
    if not wanted and not revision.routes:
        return
    for binding in wanted:
        if binding.address and _lacks_address(binding.address):
            raise AppError(
                f"{binding.user} publishes a port on {binding.address}, which this machine lacks",
                hint=f"leave it out, or use one of {', '.join(addresses.own(app.system))}",
            )
    running = engine.inspect(app.system, "containers/json")
    foreign = [
        container
        for container in running
        if (container["Labels"] or {}).get("com.docker.compose.project") != app.name
        if not container["Names"][0].startswith(f"/{proxy.CONTAINER}")
    ]
    replaced = [container["Id"] for container in running if container not in foreign]
    used = [*_of_programs(app.system, replaced), *_of_containers(foreign), *_of_apps(others)]
    ports.check(revision, used)


def _check_forwarding(app: App) -> None:
    for other in store.all_apps(app.system):
        if other != app and moved.forwarded(other):
            raise AppError(
                f"ports 80 and 443 belong to Proa's proxy, which still forwards {other.name}",
                hint=f"if its DNS has changed, run `proa apps remove {other.name} --on MACHINE`",
            )


def _check_own_proxy(
    app: App, revision: Revision, others: Mapping[str, Revision], images: Mapping[str, Model]
) -> None:
    name = ports.own_proxy(revision, images)
    served = sorted(other for other in others if others[other].routes)
    if not name or not (revision.routes or served):
        return
    current = app.current()
    if current and name in ports.on_host_network(current.model) and (current.routes or served):
        return  # it runs beside the proxy already, so it listens elsewhere
    hint = "deploy it with --no-domain" if revision.routes else "give the application a --domain"
    raise AppError(
        f"{name} has network_mode: host, and needs port 80 or 443 like Proa's proxy",
        hint=f"{hint}; if {name} listens on other ports, list them in `expose`",
    )


def _lacks_address(address: str) -> bool:
    try:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return False


def _of_apps(others: Mapping[str, Revision]) -> Iterator[Binding]:
    """Yield the ports of other applications, even if they do not run at the moment."""
    for name, revision in others.items():
        for binding in ports.bindings(revision):
            if len(binding.numbers) == 1 and binding.user not in model.jobs(revision.model):
                user = f"the application {name}"
                yield Binding(user, binding.numbers, binding.protocol, binding.address)


def _of_containers(containers: Sequence[Model]) -> Iterator[Binding]:
    for container in containers:
        user = f"the container {container['Names'][0].removeprefix('/')}"
        for port in container["Ports"] or ():
            if number := port.get("PublicPort"):
                yield Binding(user, ports.only(number), port["Type"], port.get("IP", ""))


def _of_programs(system: System, replaced: Sequence[str]) -> Iterator[Binding]:
    """Yield the listening sockets, except those of the containers with these IDs."""
    for line in system.output("ss", "-Hltunp").splitlines():
        words = line.split()
        if len(words) < 6 or words[0] not in ("tcp", "udp"):
            continue
        process = re.search(r'\("(.*?)",pid=(\d+)', line)
        group = system.text(f"/proc/{process[2]}/cgroup") if process else ""
        if (process and process[1] in _OF_DOCKER) or any(own in group for own in replaced):
            continue
        address, _, number = words[4].rpartition(":")
        user = f"the program {process[1]}" if process else "the kernel"
        address = address.partition("%")[0].strip("[]*").removeprefix("::ffff:")
        yield Binding(user, ports.only(int(number)), words[0], address)
