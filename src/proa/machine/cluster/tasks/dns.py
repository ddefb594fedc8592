"""Keep the DNS zone of this machine up to date. Without a quorum, the last one stays."""

from __future__ import annotations

import asyncio

from proa.machine.cluster import names, services
from proa.machine.cluster.node import Node
from proa.machine.system.machine import System

_SERVER = "proa-names.service"


async def run(node: Node) -> None:
    """Write the zone after each change of the services."""
    path = node.system.path(names.ZONE)
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    async for entries in node.etcd.follow(services.SERVICES):
        node.system.files.replace(path, names.zone(entries))
        await asyncio.to_thread(load_zone, node.system)


def load_zone(system: System) -> None:
    """Let the name server read the zone. Raise MachineError if it keeps the earlier one."""
    # systemd drops the reload of a unit that is still starting, perhaps with the earlier zone.
    if system.run(["systemctl", "start", _SERVER], 120).code != 0:
        return  # it reads the zone when it starts again
    system.output("systemctl", "reload", _SERVER)
