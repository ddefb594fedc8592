"""The service that keeps a machine in its cluster, ``proa-cluster.service``.

It joins the cluster, and then runs the modules of ``tasks`` side by side.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Awaitable, Callable

from proa.machine.cluster import joining, members
from proa.machine.cluster.etcd import EtcdError
from proa.machine.cluster.joining import Settings
from proa.machine.cluster.node import Client, Node, report
from proa.machine.cluster.tasks import (
    certificate,
    configuration,
    dns,
    firewall,
    maintenance,
    membership,
    presence,
    reboots,
    registration,
    reporting,
    sharing,
)
from proa.machine.system import etcd_settings
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, system_from_environment
from proa.wire.join import Answer

_TASKS = (
    certificate.run,
    membership.run,
    maintenance.run,
    presence.run,
    registration.run,
    dns.run,
    firewall.run,
    configuration.run,
    sharing.run,
    reboots.run,
    reporting.run,
)
_RETRY_SECONDS = 30.0


def main() -> int:
    """Run the service until it is stopped."""
    system = system_from_environment()
    settings = joining.read_settings(system)
    if settings is None:
        report("this machine is in no cluster")
        return 0
    gc.set_threshold(2000)  # Python's default; the launcher's suits programs that end soon
    asyncio.run(_run(system, settings))
    return 0


async def _run(system: System, settings: Settings) -> None:
    answer = joining.joined(system) or await _join(system, settings)
    node = Node(system, settings, answer.name, Client(system, answer))
    async with asyncio.TaskGroup() as tasks:
        for task in _TASKS:
            tasks.create_task(_repeat(task, node))


async def _repeat(task: Callable[[Node], Awaitable[None]], node: Node) -> None:
    """Run an endless task. If it fails, for example because the disk is full, start it again."""
    while True:
        try:
            await task(node)
        except* (OSError, MachineError, EtcdError) as errors:
            report(str(errors.exceptions[0]))
        await asyncio.sleep(_RETRY_SECONDS)


async def _join(system: System, settings: Settings) -> Answer:
    """Ask until enough machines have joined to form the cluster."""
    pause = 0.3
    while True:
        try:
            answer = await asyncio.to_thread(joining.ask, system, settings)
        except MachineError as error:
            report(f"cannot join: {error.message}")
            pause = min(pause * 2, _RETRY_SECONDS)
        else:
            if answer.members:
                joining.save_certificates(system, answer)
                if answer.name in answer.members:
                    await asyncio.to_thread(members.start, system, _first_settings(answer))
                joining.save(system, answer)
                return answer
            machines = "machine" if answer.missing == 1 else "machines"
            report(f"cluster {answer.cluster}: waiting for {answer.missing} more {machines}")
            pause = 0.5
        await asyncio.sleep(pause)


def _first_settings(answer: Answer) -> dict[str, str]:
    """Return etcd's settings on a machine that forms the cluster with others."""
    peers = {name: etcd_settings.peer_url(address) for name, address in answer.members.items()}
    return etcd_settings.for_member(
        answer.cluster, answer.name, answer.address, peers, data="first", new=True
    )


if __name__ == "__main__":
    sys.exit(main())
