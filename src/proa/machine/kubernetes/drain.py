"""Move this node's pods to others before a reboot, and take pods again afterwards.

These are the extension's programs in pre-reboot.d and post-reboot.d.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from proa.machine.cluster import members
from proa.machine.cluster.etcd import EtcdError
from proa.machine.kubernetes import api, decide, model, store
from proa.machine.kubernetes.api import Api, ApiError, Document
from proa.machine.kubernetes.model import Node
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

_REHEARSAL_SECONDS = 30
_SPARE_SECONDS = 15
_PAUSE = 2


def before_reboot(system: System, seconds: int) -> None:
    """Drain the node within ``seconds``, or raise :class:`MachineError`."""
    start = system.monotonic()
    node = model.load_node(system)
    if node is None or model.load_overview(system).addresses.keys() <= {node.name}:
        return  # there is no other node
    if node.is_control_plane and (obstacle := asyncio.run(_quorum_obstacle(system, node))):
        raise MachineError(Code.UNEXPECTED, obstacle)
    client = Api.as_node(system, node)
    path = f"{api.NODES}/{node.name}"
    stored = _ready_node(client, path)
    if stored is None:
        return  # its pods get no requests, and kubelet may never stop them
    # So that a budget that forbids the reboot does not cost the other pods their place.
    while refusal := _evict(client, _movable(client, node.name), dry_run=True):
        _pause(system, start + min(_REHEARSAL_SECONDS, seconds // 2), refusal)
    if not stored["spec"].get("unschedulable"):  # or the owner wants it to stay cordoned
        marked = {"annotations": {api.DRAINED: "true"}}
        client.patch(path, {"metadata": marked, "spec": {"unschedulable": True}})
    # Not `kubectl drain`: it asks for each deleted pod, which a node may not do.
    while pods := _movable(client, node.name):
        problem = _evict(client, pods, dry_run=False) or f"{api.name_of(pods[0])} has not stopped"
        _pause(system, start + seconds - _SPARE_SECONDS, problem)


async def _quorum_obstacle(system: System, node: Node) -> str:
    """The turns for reboots protect only the cluster's etcd, not that of Kubernetes."""
    with store.connected(system, [node.address]) as etcd:
        try:
            voters = [member for member in await members.listed(etcd) if not member.learner]
        except EtcdError:
            return ""  # this one is missing already
        answering = await store.answering(etcd, voters)
    others = (member for member in voters if member.name != node.name)
    silent = [member.name for member in others if member.id not in answering]
    return decide.reboot_obstacle(len(voters), silent)


def _ready_node(client: Api, path: str) -> Document | None:
    """Return this node, or None unless it is Ready."""
    try:
        stored = client.find(path)
    except ApiError:
        if client.host == model.ENDPOINT:
            raise
        # A reboot may repair this control plane. Its kubelet uses only the broken API server.
        stored = replace(client, host=model.ENDPOINT).find(path)
        if stored is not None and api.is_ready(stored):
            raise
    return stored if stored is not None and api.is_ready(stored) else None


def _movable(client: Api, node: str) -> list[Document]:
    """Return the pods that must leave a node. The others would only start there again."""
    pods = client.pods_on(node)
    return [pod for pod in pods if not api.belongs_to_node(pod) and not api.has_ended(pod)]


def _evict(client: Api, pods: Sequence[Document], *, dry_run: bool) -> str:
    """Ask pods to leave. Return why one of them may not, or ""."""
    refusal = ""
    for pod in pods:
        try:
            if "deletionTimestamp" not in pod["metadata"]:
                client.evict(pod, dry_run=dry_run)
        except ApiError as error:
            if error.status == 429:
                refusal = f"a PodDisruptionBudget does not allow the eviction of {api.name_of(pod)}"
            elif error.status != 404:
                refusal = f"cannot evict {api.name_of(pod)}: {error.message}"
    return refusal


def _pause(system: System, end: float, problem: str) -> None:
    if system.monotonic() > end:
        raise MachineError(Code.UNEXPECTED, problem)
    system.sleep(_PAUSE)


def after_reboot(system: System) -> None:
    """Let the node take pods again. Raise :class:`MachineError` unless it is Ready."""
    node = model.load_node(system)
    if node is None:
        return
    client = Api.as_node(system, node)
    path = f"{api.NODES}/{node.name}"
    stored = client.get(path)
    # Right after a reboot, the API server still has the status from before it.
    if not client.has_heard_from(stored) or not api.is_ready(stored):
        raise MachineError(Code.UNEXPECTED, "the node is not Ready")
    if api.annotation(stored, api.DRAINED):
        unmarked = {"annotations": {api.DRAINED: None}}
        client.patch(path, {"metadata": unmarked, "spec": {"unschedulable": None}})
