"""The network in which the proxy reaches the services of an application.

Each container has a fixed address in it, which survives reboots and needs no name server during a
quiet update.
"""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Collection, Iterable

from proa.machine.apps import engine, store
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App
from proa.machine.system import docker

# Private, because applications trust only such proxies, and outside of Docker's own ranges.
_RANGES = ("10.213.0.0/16", "192.168.240.0/20")
_PREFIX = 26


def name(app: App) -> str:
    """Return Docker's name for the network."""
    return f"{app.name}_proa-edge"


def ensure(app: App) -> None:
    """Create the network, unless it exists."""
    system = app.system
    if existing := engine.inspect(system, f"networks/{name(app)}"):
        subnet = existing["IPAM"]["Config"][0]["Subnet"]
    else:
        routes = json.loads(system.output("ip", "-json", "-4", "route"))
        used = [route["dst"] for route in routes if route["dst"] != "default"]
        used += [other.state().subnet for other in store.all_apps(system) if other != app]
        subnet = free_subnet(filter(None, used))
        docker.output(system, "network", "create", "--internal", f"--subnet={subnet}", name(app))
    if subnet != app.state().subnet:
        app.change_state(subnet=subnet)


def free_subnet(used: Iterable[str]) -> str:
    """Return a subnet that overlaps none of the ``used`` ones."""
    taken = [ipaddress.IPv4Network(text, strict=False) for text in used]
    for text in _RANGES:
        for subnet in ipaddress.IPv4Network(text).subnets(new_prefix=_PREFIX):
            if not any(map(subnet.overlaps, taken)):
                return str(subnet)
    raise AppError(f"the proxy needs a free network in {' or '.join(_RANGES)}")


def free_address(subnet: str, used: Collection[str]) -> str:
    """Return an address for a container. The first one belongs to the machine."""
    _, *addresses = map(str, ipaddress.IPv4Network(subnet).hosts())
    for address in addresses:
        if address not in used:
            return address
    raise AppError("too many services of this application have a domain")
