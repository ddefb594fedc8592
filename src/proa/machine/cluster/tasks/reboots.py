"""Follow the operator's requests to reboot all machines of this machine's group."""

from __future__ import annotations

import asyncio

from proa.machine.cluster import group_reboot
from proa.machine.cluster.etcd import EtcdError, Range
from proa.machine.cluster.node import Node
from proa.machine.system.machine import UNCONFINED
from proa.machine.update import settings

_CHECK_SECONDS = 60.0


async def run(node: Node) -> None:
    """Pass each new request on to the reboot manager."""
    system = node.system
    while True:
        name = settings.read(system).group
        key = group_reboot.key(name)
        try:
            (entries,), revision = await node.etcd.read(Range(key, single=True))
        except EtcdError:
            await asyncio.sleep(1)
            continue
        signed = entries[key].value if entries else ""
        if by := await asyncio.to_thread(group_reboot.accept, system, name, signed):
            command = [*UNCONFINED, "--", "proactl", "reboot", "--requested-by", by]
            await asyncio.to_thread(system.run, command, 120)
        await node.etcd.wait(key, revision, _CHECK_SECONDS)
