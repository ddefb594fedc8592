"""What an operator does on a control plane, with `proactl kubernetes` and `proactl cluster`."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from proa.machine.cluster import members
from proa.machine.cluster.etcd import Etcd, EtcdError, Unavailable
from proa.machine.kubernetes import api, backup, configure, decide, kubeadm, model, settings, store
from proa.machine.kubernetes.api import Api
from proa.machine.kubernetes.decide import NodeState
from proa.machine.kubernetes.model import Node
from proa.machine.system import kubernetes
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, running
from proa.machine.update import extensions
from proa.wire import join
from proa.wire.kubernetes import extension

_AGENT = "proa-kubernetes.service"


@dataclass(frozen=True)
class Status:
    version: str
    """The minor version that all nodes are meant to run."""
    size: int
    """How many control planes there should be."""
    control_planes: Sequence[str]
    nodes: Sequence[NodeState]
    behind: Sequence[str]
    """The nodes that still have to upgrade, in their order."""
    obstacle: str
    """The blocker of the next upgrade, or "". This name is a key of the JSON output."""


def control_plane(system: System) -> Node:
    """Return this node, or raise :class:`MachineError` unless it is a control plane."""
    node = model.require_node(system)
    if not node.is_control_plane:
        names = ", ".join(sorted(model.load_overview(system).control_planes)) or "none is known"
        message = f"{node.name} is a worker; run this on a control plane ({names})"
        raise MachineError(Code.UNEXPECTED, message)
    return node


def _with_etcd[T](system: System, node: Node, work: Callable[[Etcd], Awaitable[T]]) -> T:
    async def run() -> T:
        with store.connected(system, [node.address]) as etcd:
            await etcd.choose(10)
            return await work(etcd)

    try:
        return asyncio.run(run())
    except Unavailable as error:
        hint = "if most control planes are lost for good, run `sudo proactl kubernetes restore`"
        message = f"the etcd of Kubernetes does not answer, or has no quorum ({error})"
        raise MachineError(Code.UNEXPECTED, message, hint) from None
    except EtcdError as error:
        raise MachineError(Code.UNEXPECTED, f"the etcd of Kubernetes: {error}") from None


def status(system: System) -> Status:
    node = control_plane(system)
    record = _with_etcd(system, node, store.load)
    if record is None:
        raise MachineError(Code.UNEXPECTED, "Kubernetes is still being set up")
    planes = sorted(member.name for member in _with_etcd(system, node, members.listed))
    nodes = [decide.node_state(item) for item in Api.as_admin(system, node).items(api.NODES)]
    behind = decide.behind(nodes, planes, record.version)
    blocker = (decide.upgrade_blocker(nodes, planes) or behind[0].problem) if behind else ""
    return Status(
        version=record.version,
        size=record.size,
        control_planes=list(filter(None, planes)),
        nodes=nodes,
        behind=[state.name for state in behind],
        obstacle=blocker,
    )


def upgrade(system: System, version: str) -> Status:
    """Let all nodes move to a minor version, one after another."""
    before = status(system)
    if refusal := decide.upgrade_refusal(before.nodes, version):
        raise MachineError(Code.USAGE, f"cannot upgrade to {version}: {refusal}")
    name = extension(version)
    if not extensions.is_merged(system, name) and not extensions.published(system, [name]).get(
        name
    ):
        raise MachineError(
            Code.UNEXPECTED,
            f"the update server has no Kubernetes {version} for {running(system).version}",
            f'add "{version}" to os.kubernetes in the recipe, and wait until all machines run '
            "the new release",
        )
    _with_etcd(system, control_plane(system), lambda etcd: store.change(etcd, version=version))
    return status(system)


def kubeconfig(system: System, user: str) -> settings.Document:
    """Return a kubeconfig with a new certificate of an administrator."""
    node = control_plane(system)
    both = kubeadm.client_certificate(system, node, user, "kubeadm:cluster-admins")
    certificate, end, key = both.partition("-----END CERTIFICATE-----\n")
    authority = system.path(f"{model.PKI}/ca.crt").read_text()
    return settings.kubeconfig(
        f"https://{node.address}:{kubernetes.API_PORT}",
        # With this name, any address that leads to a control plane works.
        {"certificate-authority-data": _encoded(authority), "tls-server-name": "kubernetes"},
        {"client-certificate-data": _encoded(certificate + end), "client-key-data": _encoded(key)},
    )


def _encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


def resize(system: System, size: int) -> None:
    _with_etcd(system, control_plane(system), lambda etcd: store.change(etcd, size=size))


def remove(system: System, machine: str) -> None:
    """Remove a machine's node, and its control plane if it has one."""
    node = control_plane(system)
    name = model.node_name(machine)
    if not join.NAME.fullmatch(machine):
        return
    if name == node.name:
        raise MachineError(Code.USAGE, f"run this on another control plane than {name}")

    async def remove_member(etcd: Etcd) -> None:
        for member in await members.listed(etcd):
            if member.name == name:
                await members.remove(etcd, member.id)

    # First, because etcd may have to elect a new leader afterwards.
    Api.as_admin(system, node).delete(f"{api.NODES}/{name}")
    _with_etcd(system, node, remove_member)


def has_quorum(system: System) -> bool:
    node = control_plane(system)
    try:
        _with_etcd(system, node, members.listed)
    except MachineError:
        return False
    return True


def restore(system: System, snapshot: Path | None) -> None:
    """Continue as the only control plane, with this machine's data or with that of a snapshot."""
    node = control_plane(system)
    if snapshot is None:
        restored = replace(node, is_alone=True)
    else:
        restored = backup.unpack(system, node, snapshot)
    members.systemctl(system, "stop", _AGENT)
    try:
        if snapshot is not None and has_quorum(system):
            _with_etcd(system, node, lambda etcd: _remove_others(etcd, node))
        model.save_node(system, restored)
        configure.configure(system)
    finally:
        members.systemctl(system, "start", _AGENT)


async def _remove_others(etcd: Etcd, node: Node) -> None:
    """Otherwise, the others would continue with the present data, and invite this machine again."""
    await store.change(etcd, size=1)
    await members.remove_others(etcd, node.name)
