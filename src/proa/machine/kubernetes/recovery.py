"""What a control plane does while its etcd cannot reach the others."""

from __future__ import annotations

import contextlib

from proa.machine.cluster import members
from proa.machine.cluster.etcd import EtcdError
from proa.machine.kubernetes import model, store
from proa.machine.kubernetes.model import Node
from proa.machine.system.machine import System

_START_SECONDS = 60.0
"""How long etcd may take to start."""


class Recovery:
    """Exists while this node's etcd has no leader."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._began = system.monotonic()
        self._timeout = _START_SECONDS

    async def step(self, node: Node) -> None:
        """Become a worker if the others continue without this node, or help its etcd to start.

        After its disk was restored from a backup, it has less data than the leader remembers, and
        ends at the leader's first message. A new leader asks what it has, and sends the rest.
        """
        system = self._system
        planes = model.load_overview(system).control_planes
        addresses = {*node.etcd_peers.values(), *planes.values()} - {node.address}
        if node.is_alone or not addresses:
            return
        with store.connected(system, sorted(addresses)) as etcd, contextlib.suppress(EtcdError):
            await etcd.choose(2)
            others = {store.address_of(member): member for member in await members.listed(etcd)}
            own = others.pop(node.address, None)
            if own is None:
                print("this machine is no longer a control plane", flush=True)
                model.save_node(system, Node(node.name, node.address, node.networks, node.size))
            elif not own.learner and system.monotonic() - self._began > self._timeout:
                # Ever more rarely: each new leader counts anew how long others have been absent.
                self._timeout = 2 * (system.monotonic() - self._began)
                print("etcd does not start; letting another control plane lead", flush=True)
                await members.change_leader(list(others.values()), etcd.context)
