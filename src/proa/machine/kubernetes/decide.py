"""The decisions of the leader. Nothing here touches a machine.

A worker can change the members of the cluster's own etcd, and can cause reboots. So a machine
becomes a control plane only while one is missing by the leader's own count and the leader's clock.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network

from proa.machine.cluster.members import REPLACE_SECONDS
from proa.machine.kubernetes import api
from proa.machine.kubernetes.model import Networks, minor_of, node_name
from proa.wire.text import printable


@dataclass(frozen=True)
class ControlPlane:
    """A member of Kubernetes' etcd."""

    id: str
    name: str
    """Its node, or "" until its etcd has started."""
    address: str
    is_learner: bool = False
    absent: float = 0
    """For how many seconds its etcd has not answered."""


@dataclass(frozen=True)
class NodeState:
    """What the API server knows about a node. All of it comes from that node."""

    name: str
    is_ready: bool = True
    version: str = ""
    """That of its kubelet, such as ``v1.34.3``."""
    address: str = ""
    subnet: str = ""
    created: str = ""
    is_cordoned: bool = False
    is_drained: bool = False
    """Whether Proa has cordoned it for a reboot."""
    is_labelled: bool = False
    """Whether it has the label of a control plane."""
    problem: str = ""

    @property
    def takes_pods(self) -> bool:
        return self.is_ready and not self.is_cordoned


def node_state(document: api.Document) -> NodeState:
    metadata = document["metadata"]
    status = document.get("status", {})
    addresses = (entry for entry in status.get("addresses", ()) if entry["type"] == "InternalIP")
    is_ready = api.is_ready(document)
    return NodeState(
        name=metadata["name"],
        is_ready=is_ready,
        version=printable(status.get("nodeInfo", {}).get("kubeletVersion", ""))[:40],
        address=next((entry["address"] for entry in addresses), ""),
        subnet=document["spec"].get("podCIDR", ""),
        created=metadata["creationTimestamp"],
        is_cordoned=bool(document["spec"].get("unschedulable")),
        is_drained=bool(api.annotation(document, api.DRAINED)),
        is_labelled=api.CONTROL_PLANE in metadata.get("labels", {}),
        problem=api.annotation(document, api.PROBLEM) if is_ready else api.why_not_ready(document),
    )


# --- Control planes -----------------------------------------------------------------------------


def to_remove(planes: Sequence[ControlPlane], members: Mapping[str, str]) -> ControlPlane | None:
    """Return a control plane that is lost. ``members`` are the cluster's, by their addresses."""
    for plane in planes:
        if plane.absent > REPLACE_SECONDS and (plane.is_learner or not _is_member(plane, members)):
            return plane
    return None


def _is_member(plane: ControlPlane, members: Mapping[str, str]) -> bool:
    """Return whether its machine is a member. One that was installed again has another name."""
    machine = members.get(plane.address)
    return machine is not None and plane.name in ("", node_name(machine))


def to_add(planes: Sequence[ControlPlane], candidates: Iterable[str], size: int) -> str:
    """Return the address of the next control plane, or ""."""
    # etcd adds nobody while a member copies the data or does not answer.
    if len(planes) >= size or any(plane.is_learner or plane.absent for plane in planes):
        return ""
    return min(set(candidates) - {plane.address for plane in planes}, default="")


def reboot_blocker(voters: int, silent: Collection[str]) -> str:
    """Return why a control plane must not reboot while these others do not answer, or ""."""
    remaining = voters - len(silent) - 1
    if not silent or remaining > voters // 2:
        return ""
    return f"Kubernetes would lose its quorum: its etcd on {min(silent)} does not answer"


# --- The network of pods ------------------------------------------------------------------------


def routable(nodes: Iterable[NodeState], networks: Networks) -> list[NodeState]:
    """Return the nodes with an address, and with a subnet for pods that no older node has."""
    network = IPv4Network(networks.pods)
    taken: list[IPv4Network] = []
    result = []
    for node in sorted(nodes, key=lambda node: (node.created, node.name)):
        with contextlib.suppress(ValueError):
            IPv4Address(node.address)
            if networks.network == "none":  # an add-on may assign the addresses of pods itself
                result.append(node)
                continue
            subnet = IPv4Network(node.subnet)
            if subnet.subnet_of(network) and not any(map(subnet.overlaps, taken)):
                taken.append(subnet)
                result.append(node)
    return result


def open_control_planes(nodes: Iterable[NodeState]) -> set[str]:
    """Return the control planes that take new pods."""
    return {node.name for node in nodes if node.is_labelled and node.takes_pods}


def dns_pod_to_move(
    pods: Iterable[api.Document], nodes: Sequence[NodeState]
) -> api.Document | None:
    """Return a pod of CoreDNS for a free control plane: from a worker, or from the only host."""
    staying = [
        pod for pod in pods if "deletionTimestamp" not in pod["metadata"] and not api.has_ended(pod)
    ]
    by_host = {pod["spec"].get("nodeName"): pod for pod in staying}
    if None in by_host or open_control_planes(nodes) <= by_host.keys():
        return None
    if len(staying) > 1 and len(by_host) == 1:
        return staying[-1]
    workers = (node.name for node in nodes if not node.is_labelled)
    return next((by_host[name] for name in workers if name in by_host), None)


# --- Upgrades -----------------------------------------------------------------------------------


def behind(nodes: Iterable[NodeState], planes: Collection[str], target: str) -> list[NodeState]:
    """Return the nodes that do not run a minor version yet, in the order in which they upgrade."""
    waiting = (node for node in nodes if _number(node.version) < _number(target))
    return sorted(waiting, key=lambda node: (node.name not in planes, node.name))


def upgrade_blocker(nodes: Iterable[NodeState], planes: Collection[str]) -> str:
    """Return why no node may begin its upgrade now, or ""."""
    by_name = {node.name: node for node in nodes}
    for name in sorted({*by_name, *planes}):
        if name not in by_name or not by_name[name].is_ready:
            return f"{name or 'a new control plane'} is not Ready"
        if by_name[name].is_drained:
            return f"{name} is drained for a reboot"
    return ""


def next_to_upgrade(nodes: Sequence[NodeState], planes: Collection[str], target: str) -> str:
    waiting = behind(nodes, planes, target)
    return waiting[0].name if waiting and not upgrade_blocker(nodes, planes) else ""


def upgrade_refusal(nodes: Iterable[NodeState], target: str) -> str:
    """Return why the cluster cannot move to a minor version, or ""."""
    versions = {node.name: minor_of(node.version) for node in nodes}
    for name, version in sorted(versions.items(), key=lambda item: _number(item[1])):
        if _number(version) > _number(target):
            return f"{name} runs {version}, and Kubernetes cannot be downgraded"
        if _number(version) + 1 < _number(target):
            following = f"1.{_number(version) + 1}"
            return f"{name} runs {version}, and cannot skip {following}"
    return ""


def _number(version: str) -> int:
    return int(minor_of(version).partition(".")[2] or 0)


def to_forget(absent: Mapping[str, float], known_names: Collection[str]) -> list[str]:
    """Return the nodes that are not Ready, and whose machines the cluster has dropped."""
    lost = (name for name, seconds in absent.items() if seconds > REPLACE_SECONDS)
    return sorted(name for name in lost if name not in known_names)
