"""What the base system knows about Kubernetes. The package ``kubernetes`` is in its extension."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from proa.machine.system import KUBERNETES_CONF
from proa.machine.system.machine import System

PROGRAM = "/usr/lib/proa/kubernetes"
SIGNERS = "/var/lib/proa/kubernetes/signers"
"""The machines whose signatures count in a cluster with Kubernetes: its control planes."""
NODE = "Kubernetes node"
"""The part of a machine's condition that its pods depend on."""
CONTAINERD = "kubernetes-containerd.service"
CONTAINERD_STATE = "/run/kubernetes-containerd"

API_PORT = 6443
ETCD_PORT = 2479
ETCD_PEER_PORT = 2480
KUBELET_PORT = 10250
VXLAN_PORT = 8472
NODE_PORTS = (ETCD_PORT, ETCD_PEER_PORT, API_PORT, VXLAN_PORT, KUBELET_PORT)
"""Those on which nodes reach each other."""


def is_enabled(system: System) -> bool:
    """Return whether a cloud-config has ``proa.kubernetes``."""
    return system.path(KUBERNETES_CONF).exists()


def is_installed(system: System) -> bool:
    """Return whether it is enabled, and its extension has arrived."""
    return is_enabled(system) and system.path(PROGRAM).exists()


def containers(system: System) -> Iterator[Path]:
    """Yield the control groups of the containers of pods."""
    return system.path("/sys/fs/cgroup").rglob("cri-containerd-*.scope")


def container_id(group: Path) -> str:
    return group.stem.removeprefix("cri-containerd-")
