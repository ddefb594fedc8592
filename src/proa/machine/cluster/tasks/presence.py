"""Keep this machine in the list of machines that are up."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict

from proa.machine.boot import Loaders
from proa.machine.cluster import app_health, encryption, group, group_reboot, members
from proa.machine.cluster.etcd import EtcdError, Lease
from proa.machine.cluster.node import Node, report
from proa.machine.cluster.tasks import certificate
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running
from proa.machine.update import settings

_LEASE_SECONDS = 15


async def run(node: Node) -> None:
    """Describe this machine in a key that disappears soon after the machine does."""
    lease = Lease(node.etcd, _LEASE_SECONDS)
    key = members.MACHINES + node.name
    ready = _is_ready(node.system)
    published = ""
    while True:
        try:
            if node.is_member:  # without a working etcd, another machine replaces it
                await members.status(node.own_url, node.etcd.context)
            reader = json.dumps(asdict(encryption.own_reader(node.system, ready=ready)))
            if reader != published:  # first, or a push would take this machine for an older one
                await node.etcd.put(members.KNOWN + node.name, reader)
                published = reader
            if await lease.hold({key: json.dumps(_description(node))}):
                await node.etcd.put(members.KNOWN + node.name, reader)  # it may have been removed
        except EtcdError:
            await asyncio.sleep(1)
        else:
            await asyncio.sleep(_LEASE_SECONDS / 3)


def _is_ready(system: System) -> bool:
    """Return whether this machine can read encrypted configurations even after a rollback."""
    try:
        entries = () if system.in_memory else Loaders(system).entries().values()
        return encryption.is_ready(system, [entry.version for entry in entries])
    except (OSError, MachineError) as error:  # the machine must still count as up
        report(f"cannot find out which versions are installed: {error}")
        return False


def _description(node: Node) -> dict[str, object]:
    system = node.system
    name = settings.read(node.system).group
    return {
        "format": 2,
        "address": node.joined.address,
        "version": str(running(system).version),
        "group": name,
        "certificate_renewal": round(certificate.renewal(system)),
        "free_gib": system.free(system.path("/var")) >> 30,
        "configuration": group.last_applied(system, name)[0],
        "reboot_request": group_reboot.last(system),
        **app_health.description(system),
    }
