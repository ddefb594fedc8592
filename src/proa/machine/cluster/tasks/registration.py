"""Register this machine's healthy services, and remove those that have stopped."""

from __future__ import annotations

import asyncio
import contextlib

from proa.machine.cluster import services
from proa.machine.cluster.etcd import EtcdError, Lease
from proa.machine.cluster.node import Node

_LEASE_SECONDS = 10
_CHECK_SECONDS = 2.0


async def run(node: Node) -> None:
    """Check the services every few seconds."""
    lease = Lease(node.etcd, _LEASE_SECONDS)
    while True:
        current = await services.keys(node.system, node.name, node.joined.address)
        with contextlib.suppress(EtcdError):  # the cluster's own status shows this
            await lease.hold(current)
        await asyncio.sleep(_CHECK_SECONDS)
