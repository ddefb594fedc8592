"""Keep the DNS zone of this machine up to date. Without a quorum, the last one stays."""

from __future__ import annotations

import asyncio

from proa.machine.cluster import names, services
from proa.machine.cluster.node import Node


async def run(node: Node) -> None:
    """Write the zone after each change of the services."""
    path = node.system.path(names.ZONE)
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    async for entries in node.etcd.follow(services.SERVICES):
        node.system.files.replace(path, names.zone(entries))
        # systemd drops the reload of a unit that is still starting, perhaps with the earlier zone.
        for action in ("start", "reload"):
            command = ["systemctl", action, "proa-names.service"]
            await asyncio.to_thread(node.system.run, command, 120)
