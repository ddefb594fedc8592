"""Join a fleet's cluster, and set its number of control planes."""

from __future__ import annotations

import json
from typing import Any

from proa.machine.system import KUBERNETES_CONF
from proa.machine.system.machine import System
from proa.machine.tasks import DIRECTORY
from proa.machine.tasks.cloud_config import SEED
from proa.machine.update import EXTENSIONS_SERVICE, KUBERNETES_EXTENSION
from proa.wire.errors import UserError
from proa.wire.kubernetes import extension, version_of
from proa.wire.tasks import ClusterState, JoinCluster, ResizeCluster

CLUSTER_CONF = "/etc/proa/cluster.conf"
NODE_FILE = "/var/lib/proa/kubernetes/node.json"

_JOINED = f"{DIRECTORY}/cluster"
_DOCUMENT = "/run/proa/fleet-cluster.yaml"
_HEADER = "#cloud-config\n"
_APPLY_SECONDS = 1800


def read(system: System, *, is_first: bool) -> ClusterState:
    """Return the machine's part in a cluster."""
    is_node = bool(system.text(NODE_FILE))
    return ClusterState(
        is_configured=system.path(CLUSTER_CONF).exists(),
        joined_through=system.text(_JOINED),
        kubernetes=version_of(system.text(KUBERNETES_EXTENSION)),
        is_node=is_node,
        control_planes=_control_planes(system) if is_first and is_node else 0,
    )


def _control_planes(system: System) -> int:
    result = system.run(["proactl", "kubernetes", "status", "--json"], 60)
    try:
        return int(json.loads(result.output)["size"])
    except (ValueError, KeyError):
        return 0  # Kubernetes does not answer


def join(system: System, task: JoinCluster) -> None:
    """Apply the settings of the cluster, and keep them for later boots."""
    cluster = {"cluster": {"join": task.join}}
    both = cluster | {"kubernetes": {"version": task.kubernetes}}
    # In the vendor-data, they stay if the owner removes `proa.kubernetes` from the cloud-config.
    vendor_data = f"{SEED}/vendor-data"
    earlier = json.loads(system.text(vendor_data).partition("\n")[2] or "{}")
    system.files.replace(system.path(vendor_data), _document(earlier | {"proa": both}), 0o600)
    # Existing settings of Kubernetes may have the owner's networks.
    applied = cluster if system.text(KUBERNETES_CONF) else both
    system.files.replace(system.path(_DOCUMENT), _document({"proa": applied}), 0o600)
    result = system.run(["proactl", "config", "apply", _DOCUMENT], _APPLY_SECONDS)
    system.files.remove(system.path(_DOCUMENT))
    if result.code != 0:
        raise UserError(f"cannot join the cluster: {result.output.strip()}")
    if task.replaces_version:  # a cloud-config only sets the first one
        system.files.replace(system.path(KUBERNETES_EXTENSION), f"{extension(task.kubernetes)}\n")
        system.output("systemctl", "restart", "--no-block", EXTENSIONS_SERVICE)
    system.files.replace(system.path(_JOINED), task.server_url)


def _document(content: dict[str, Any]) -> str:
    return f"{_HEADER}{json.dumps(content, indent=2)}\n"


def resize(system: System, task: ResizeCluster) -> None:
    """Let other machines become control planes."""
    system.output("proactl", "cluster", "resize", str(task.size))
