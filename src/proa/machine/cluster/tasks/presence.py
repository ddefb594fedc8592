"""Keep this machine in the list of machines that are up."""

from __future__ import annotations

import asyncio
import json

from proa.machine.cluster import group, group_reboot, members
from proa.machine.cluster.etcd import EtcdError, Lease
from proa.machine.cluster.node import Node
from proa.machine.cluster.tasks import certificate
from proa.machine.system.machine import running
from proa.machine.update import settings

_LEASE_SECONDS = 15


async def run(node: Node) -> None:
    """Describe this machine in a key that disappears soon after the machine does."""
    lease, key = Lease(node.etcd, _LEASE_SECONDS), members.MACHINES + node.name
    while True:
        try:
            if node.is_member:  # without a working etcd, another machine replaces it
                await members.status(node.own_url, node.etcd.context)
            if await lease.hold({key: json.dumps(_description(node))}):
                await node.etcd.put(members.KNOWN + node.name, "{}")
        except EtcdError:
            await asyncio.sleep(1)
        else:
            await asyncio.sleep(_LEASE_SECONDS / 3)


def _description(node: Node) -> dict[str, object]:
    system, name = node.system, settings.read(node.system).group
    return {
        "address": node.joined.address,
        "version": str(running(system).version),
        "group": name,
        "certificate_renewal": round(certificate.renewal(system)),
        "free_gib": system.free(system.path("/var")) >> 30,
        "configuration": group.last_applied(system, name)[0],
        "reboot_request": group_reboot.last(system),
    }
