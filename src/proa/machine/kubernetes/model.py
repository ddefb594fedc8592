"""What a node knows about itself and about the cluster, and where it is kept."""

from __future__ import annotations

import functools
import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from proa.machine.system import KUBERNETES_CONF, kubernetes
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.apps import known_fields

DIRECTORY = "/var/lib/proa/kubernetes"
PKI = f"{DIRECTORY}/pki"
"""Not in /etc: the API server watches these files, and a quiet update mounts /etc again."""
KUBELET_CONF = "/etc/kubernetes/kubelet.conf"
KUBELET_CERTIFICATE = "/var/lib/kubelet/pki/kubelet-client-current.pem"
ENDPOINT = "kubernetes.service.internal"
FIRST_DATA = "first"
"""The :attr:`Node.etcd_data` of the control planes that have founded the cluster."""
NODE_FILE = f"{DIRECTORY}/node.json"
"""Exists once the machine has joined."""

_OVERVIEW = f"{DIRECTORY}/overview.json"


@dataclass(frozen=True)
class Networks:
    """The settings that are fixed when the cluster is founded."""

    pods: str
    services: str
    network: str
    """"none" leaves the network of pods to an add-on."""


@dataclass(frozen=True)
class Node:
    """This machine, once it belongs to Kubernetes."""

    name: str
    address: str
    networks: Networks
    size: int
    """How many control planes the cluster was meant to have when this node joined."""
    etcd_peers: Mapping[str, str] = field(default_factory=dict)
    """On a control plane, the addresses of all control planes when it became one, by name."""
    etcd_data: str = ""
    """On a control plane, the name of its etcd's directory. It never returns to old data."""
    is_alone: bool = False
    """Whether etcd's next start removes all other members."""

    @property
    def is_control_plane(self) -> bool:
        return bool(self.etcd_data)

    @property
    def is_founder(self) -> bool:
        return self.etcd_data == FIRST_DATA

    @property
    def api_host(self) -> str:
        """A control plane uses its own API server, which is never older than its kubelet."""
        return self.address if self.is_control_plane else ENDPOINT


@dataclass(frozen=True)
class Overview:
    """What the leader tells all nodes."""

    version: str = ""
    """The minor version that all nodes are meant to run."""
    upgrading: str = ""
    """The node whose turn it is to upgrade, or ""."""
    signers: tuple[str, ...] = ()
    """The machines that are or were control planes."""
    control_planes: Mapping[str, str] = field(default_factory=dict)
    """Their addresses, by the name of the node."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The addresses of all nodes."""
    subnets: Mapping[str, str] = field(default_factory=dict)
    """The addresses of each node's pods."""


def node_name(machine: str) -> str:
    """Return the node of a machine. Names that differ only in case must not share one."""
    if machine == machine.lower():
        return machine
    return f"{machine.lower()[:54].rstrip('-')}.{hashlib.sha256(machine.encode()).hexdigest()[:8]}"


def minor_of(version: str) -> str:
    """Return the minor version in a text such as ``v1.34.3``, or ""."""
    match = re.match(r"v?([0-9]+\.[0-9]+)", version)
    return match[1] if match else ""


@functools.cache
def installed_version(system: System) -> str:
    """Return the version of this extension, such as ``v1.34.3``."""
    return system.output("kubeadm", "version", "--output=short").strip()


def installed_minor(system: System) -> str:
    return minor_of(installed_version(system))


def read_networks(system: System) -> Networks:
    """Return the settings of the cloud-config."""
    values = assignments(system.text(KUBERNETES_CONF))
    return Networks(**known_fields(Networks, {key.lower(): values[key] for key in values}))


def parse_node(document: Mapping[str, Any]) -> Node:
    networks = Networks(**known_fields(Networks, document["networks"]))
    return Node(**{**known_fields(Node, document), "networks": networks})


def load_node(system: System) -> Node | None:
    """Return this node, or None if the machine has not joined yet."""
    text = system.text(NODE_FILE)
    return parse_node(json.loads(text)) if text else None


def require_node(system: System) -> Node:
    if node := load_node(system):
        return node
    result = system.run(["systemctl", "show", "-P", "StatusText", "proa-kubernetes.service"], 60)
    reason = f": {result.output.strip()}" if result.code == 0 and result.output.strip() else ""
    message = f"this machine has not joined Kubernetes yet{reason}"
    raise MachineError(Code.UNEXPECTED, message, "see `journalctl -u proa-kubernetes`")


def save_node(system: System, node: Node) -> None:
    write(system, NODE_FILE, json.dumps(asdict(node), indent=1))


def parse_overview(text: str) -> Overview:
    return Overview(**known_fields(Overview, json.loads(text)))


def load_overview(system: System) -> Overview:
    """Return the last overview that this node has seen."""
    return parse_overview(system.text(_OVERVIEW, "{}"))


def save_overview(system: System, overview: Overview) -> None:
    write(system, _OVERVIEW, json.dumps(asdict(overview), indent=1))
    write(system, kubernetes.SIGNERS, "\n".join(overview.signers), 0o644)


def write(system: System, path: str, text: str, mode: int = 0o600) -> bool:
    """Replace a file unless it has this text. Return whether it has changed."""
    file = system.path(path)
    if file.exists() and file.read_text("utf-8", "replace") == text:
        return False
    file.parent.mkdir(parents=True, exist_ok=True)
    system.files.replace(file, text, mode)
    return True
