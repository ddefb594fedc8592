"""Keep the DNS zone of this machine up to date. Without a quorum, the last one stays."""

from __future__ import annotations

import asyncio

from proa.machine.cluster import names, services
from proa.machine.cluster.node import Node
from proa.machine.system import zone


async def run(node: Node) -> None:
    """Write the zone after each change of the services."""
    async for entries in node.etcd.follow(services.SERVICES):
        zone.write(node.system, cluster=names.zone(entries))
        await asyncio.to_thread(zone.load, node.system)
