"""Bootstrap Kubernetes: a cluster member invites the first control planes, and is one of them.

Their invitations are stored all at once, and nothing is saved before. So any machine may lose its
power at any moment, and there is never more than one set of authorities.
"""

from __future__ import annotations

from collections.abc import Sequence

from proa.machine.cluster import members
from proa.machine.cluster.etcd import Etcd
from proa.machine.kubernetes import invitations, kubeadm, model, network, store
from proa.machine.kubernetes.invitations import Invitation, Request
from proa.machine.kubernetes.model import Node, Overview
from proa.machine.system.machine import System
from proa.wire.join import Answer

TIMEOUT = 30.0
"""For so many seconds, a member waits for the others. Then it begins as the only control plane."""


async def step(system: System, joined: Answer, shared: Etcd, waited: float) -> None:
    """Bootstrap the cluster if it is time. This member has asked for ``waited`` seconds."""
    voters = await store.voters(shared)
    is_overdue = waited > TIMEOUT
    if joined.name != min(voters.values()) and not is_overdue:
        return
    version = model.installed_minor(system)
    requests = [
        request
        for request in await invitations.unanswered(system, shared, voters.values())
        if voters.get(request.address) == request.machine and request.version == version
    ]
    if len(requests) < len(voters):
        if not is_overdue:
            return
        requests = [request for request in requests if request.machine == joined.name]
    if not requests:
        return
    answers = _invitations(system, requests, await members.size(shared, joined))
    if await invitations.bootstrap(system, shared, joined.name, answers):
        names = ", ".join(request.machine for request in requests)
        print(f"founded the cluster with {names}", flush=True)


def _invitations(
    system: System, requests: Sequence[Request], size: int
) -> dict[Request, Invitation]:
    peers = {model.node_name(request.machine): request.address for request in requests}
    networks = model.read_networks(system)
    for address in peers.values():
        network.check_address(networks, address)
    nodes = [
        Node(name, address, networks, size, etcd_peers=peers, etcd_data=model.FIRST_DATA)
        for name, address in peers.items()
    ]
    keys = kubeadm.create_authorities(system, nodes[0])
    overview = Overview(signers=tuple(request.machine for request in requests))
    return {
        request: Invitation(
            nonce=request.nonce,
            version=request.version,
            node=node,
            overview=overview,
            keys=keys,
            kubelet="",
        )
        for request, node in zip(requests, nodes, strict=True)
    }
