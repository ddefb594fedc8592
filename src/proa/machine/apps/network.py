"""Prepare Docker's networks, so that the proxy and clients reach services at fixed addresses."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network

from proa.machine.apps import addresses, engine, model
from proa.machine.apps.addresses import EDGE, Home, Layout
from proa.machine.apps.store import App, Model, Revision
from proa.machine.system import docker
from proa.machine.system.machine import System

_PROBE = "proa.probe"


def name(app: App) -> str:
    """Return Docker's name for the additional network of services that need one."""
    return f"{app.name}_{EDGE}"


def prepare(app: App, revision: Revision) -> Layout:
    """Return the layout of a revision. Compose creates the project's networks from it.

    Each new network gets a subnet, because a domain may come later.
    """
    system = app.system
    networks = addresses.own_bridges(revision.model)
    pools = {key: addresses.declared_pool(network) for key, network in networks.items()}
    taken = [pool["subnet"] for pool in pools.values() if pool]
    subnets = {}
    for key, network in networks.items():
        existing = engine.inspect(system, f"networks/{network['name']}")
        labels = (existing or {}).get("Labels") or {}
        if not pools[key]:
            subnet = labels.get(addresses.SUBNET_LABEL) if existing else _free_subnet(system, taken)
            if subnet:
                subnets[key], pools[key] = subnet, {"subnet": subnet}
                taken.append(subnet)
        if not pools[key] or (existing and labels.get("com.docker.compose.project") != app.name):
            del pools[key]
    homes = {
        service: addresses.find_home(revision.model, service, pools) or _edge(app, taken)
        for service in model.with_fixed_address(revision)
    }
    machine = system.text("/etc/machine-id")
    return Layout(subnets=subnets, homes=homes, edge=name(app), machine=machine)


def _edge(app: App, taken: Sequence[str]) -> Home:
    """Create the additional network, unless it exists."""
    if existing := engine.inspect(app.system, f"networks/{name(app)}"):
        subnet = _subnet(existing)
    else:
        subnet = _free_subnet(app.system, taken)
        options = ("--internal", f"--subnet={subnet}")
        docker.output(app.system, "network", "create", *options, name(app))
    return Home(EDGE, addresses.last_addresses({"subnet": subnet}))


def _free_subnet(system: System, taken: Sequence[str]) -> str:
    """Return the subnet that Docker would choose. It tells that only by creating a network."""
    others = [IPv4Network(text, strict=False) for text in taken]
    prune = ("network", "prune", "--force", f"--filter=label={_PROBE}")
    try:
        for number in itertools.count():
            probe = f"proa-probe-{number}"
            if engine.inspect(system, f"networks/{probe}") is None:  # or a power cut has left it
                docker.output(system, "network", "create", "--internal", f"--label={_PROBE}", probe)
            subnet = _subnet(engine.inspect(system, f"networks/{probe}"))
            if not any(map(IPv4Network(subnet).overlaps, others)):
                break
    finally:
        docker.output(system, *prune)
    return subnet


def _subnet(network: Model) -> str:
    return next(str(pool["Subnet"]) for pool in network["IPAM"]["Config"] if "." in pool["Subnet"])


def join(app: App, containers: Iterable[tuple[str, str]]) -> None:
    """Connect containers to the additional network. Each is given by its ID and its address."""
    for container, address in containers:
        inspected = engine.inspect(app.system, f"containers/{container}/json")
        if name(app) not in inspected["NetworkSettings"]["Networks"]:
            docker.output(app.system, "network", "connect", f"--ip={address}", name(app), container)
