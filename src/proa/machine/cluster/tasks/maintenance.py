"""Save a snapshot of etcd's data every day. The leader also defragments the data of all members."""

from __future__ import annotations

import asyncio

from proa.machine.cluster import members, storage
from proa.machine.cluster.node import Node

_CHECK_SECONDS = 60.0


async def run(node: Node) -> None:
    """Check the data every minute, if this machine is a member."""
    while True:
        await asyncio.sleep(_CHECK_SECONDS)
        if not node.is_member:
            continue
        status = await members.status(node.own_url, node.etcd.context)
        own_id = status["header"]["member_id"]
        if status.get("leader") == own_id:
            etcd_members = [
                member for member in await members.listed(node.etcd) if member.client_url
            ]
            etcd_members.sort(key=lambda member: member.id == own_id)  # it pauses the cluster
            await storage.shrink(node.etcd, etcd_members, node.etcd.context)
        size = int(status.get("dbSize", 0))
        await asyncio.to_thread(storage.save_snapshot, node.system, node.own_url, size)
