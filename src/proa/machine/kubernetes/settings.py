"""The configuration of kubeadm and kubelet for a node. Nothing here touches a machine."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network
from typing import Any

from proa.machine.kubernetes import api, model
from proa.machine.kubernetes.model import Node
from proa.machine.system import kubernetes

PATCHES = f"{model.DIRECTORY}/patches"
ETCD_DATA = f"{model.DIRECTORY}/etcd"
RESOLV_CONF = f"{model.DIRECTORY}/resolv.conf"
KUBELET = "KubeletConfiguration"

_KUBEADM = "kubeadm.k8s.io/v1beta4"
_SOCKET = f"unix://{kubernetes.CONTAINERD_STATE}/containerd.sock"
# By default, a program in Go lets its heap double before it collects garbage, and keeps a profile
# of its allocations.
_SMALL_HEAP = {"GOGC": "40", "GODEBUG": "memprofilerate=0"}

_RESERVED = {
    "InitConfiguration": (
        "bootstrapTokens",
        "localAPIEndpoint",
        "nodeRegistration.criSocket",
        "nodeRegistration.name",
        "nodeRegistration.taints",
    ),
    "ClusterConfiguration": (
        "certificateValidityPeriod",
        "certificatesDir",
        "etcd.external",
        "etcd.local.dataDir",
        "kubernetesVersion",
        "networking.podSubnet",
        "networking.serviceSubnet",
    ),
}
"""With these keys, a node would lose its data, its name or its updates, or would ignore them."""

Document = dict[str, Any]


def documents(node: Node, version: str, owners: Iterable[Any]) -> dict[str, Document]:
    """Return the documents by kind. Raise ValueError if one of the ``owners`` cannot be used."""
    own = (_init(node), _cluster(node, version), _kubelet(), _proxy())
    by_kind = {document["kind"]: document for document in own}
    for document in filter(None, owners):
        kind = document.get("kind") if isinstance(document, dict) else None
        if not isinstance(kind, str) or kind not in by_kind:
            raise ValueError(f"each document needs one of these kinds: {', '.join(by_kind)}")
        if keys := [key for key in _RESERVED.get(kind, ()) if _at(document, key) not in (None, [])]:
            raise ValueError(f"Proa does not accept these keys: {', '.join(keys)}")
        by_kind[kind] = merged(by_kind[kind], document)
    by_kind[KUBELET] = _kubelet_defaults(node, by_kind) | by_kind[KUBELET]
    return by_kind


def _at(document: Any, path: str) -> Any:
    """Return the value at a path such as ``etcd.local``, or None."""
    for key in path.split("."):
        document = document.get(key) if isinstance(document, dict) else None
    return document


def _kubelet_defaults(node: Node, by_kind: Mapping[str, Document]) -> Document:
    """Return what `kubeadm init` would pass on to kubelet from the other documents."""
    domain = _at(by_kind, "ClusterConfiguration.networking.dnsDomain")
    return {
        "clusterDNS": [dns_address(node.networks.services)],
        "clusterDomain": domain or "cluster.local",
    }


def wanted_addons(by_kind: Mapping[str, Document]) -> list[str]:
    """Return kubeadm's add-ons that are not turned off. Its single phases do not look at that."""
    skipped = _at(by_kind, "InitConfiguration.skipPhases") or ()
    return [
        addon
        for addon, key in (("coredns", "dns"), ("kube-proxy", "proxy"))
        if not _at(by_kind, f"ClusterConfiguration.{key}.disabled")
        and "addon" not in skipped
        and f"addon/{addon}" not in skipped
    ]


def merged(base: Any, added: Any) -> Any:
    """Merge mappings, and append to lists. An entry of a list replaces one with the same name."""
    if isinstance(base, dict) and isinstance(added, dict):
        return base | {key: merged(base.get(key), value) for key, value in added.items()}
    if isinstance(base, list) and isinstance(added, list):
        names = [name for name in map(_name, added) if name is not None]
        kept = (entry for entry in base if _name(entry) not in names)
        return [*kept, *added]
    return base if added is None else added


def _name(entry: object) -> object:
    return entry.get("name") if isinstance(entry, dict) else None


def kubelet_flags(node: Node, init: Document) -> str:
    """Return the flags of kubelet. Raise ValueError if the owner's have the wrong form."""
    options = {"hostname-override": node.name, "node-ip": node.address}
    try:
        for entry in init["nodeRegistration"].get("kubeletExtraArgs") or ():
            options[entry["name"]] = entry["value"]
    except (AttributeError, KeyError, TypeError):
        form = "a list of entries with a name and a value"
        raise ValueError(f"nodeRegistration.kubeletExtraArgs must be {form}") from None
    return " ".join(f"--{name}={value}" for name, value in options.items())


def with_stamp(cluster: Document, stamp: str) -> Document:
    """Change the pods that read their certificates only once, so that kubelet restarts them."""
    variables = {"extraEnvs": _named({"PROA_CERTIFICATES": stamp})}
    pods = dict.fromkeys(("apiServer", "controllerManager", "scheduler"), variables)
    stamped: Document = merged(cluster, pods)
    return stamped


def dns_address(services: str) -> str:
    """Return the address that kubeadm gives to CoreDNS."""
    return str(IPv4Network(services)[10])


def etcd_url(address: str) -> str:
    return f"https://{address}:{kubernetes.ETCD_PORT}"


def etcd_peer_url(address: str) -> str:
    return f"https://{address}:{kubernetes.ETCD_PEER_PORT}"


def _named(values: Mapping[str, str]) -> list[Document]:
    return [{"name": name, "value": value} for name, value in values.items()]


def _init(node: Node) -> Document:
    return {
        "apiVersion": _KUBEADM,
        "kind": "InitConfiguration",
        # kubeadm always creates a token. With one, a worker could join as any other node.
        "bootstrapTokens": [{"ttl": "1s"}],
        "localAPIEndpoint": {"advertiseAddress": node.address, "bindPort": kubernetes.API_PORT},
        "nodeRegistration": {"name": node.name, "criSocket": _SOCKET},
        "patches": {"directory": PATCHES},
    }


def _cluster(node: Node, version: str) -> Document:
    return {
        "apiVersion": _KUBEADM,
        "kind": "ClusterConfiguration",
        "kubernetesVersion": version,
        "controlPlaneEndpoint": f"{model.ENDPOINT}:{kubernetes.API_PORT}",
        "certificatesDir": model.PKI,
        "encryptionAlgorithm": "ECDSA-P256",  # RSA keys take a second each
        "networking": {"podSubnet": node.networks.pods, "serviceSubnet": node.networks.services},
        "apiServer": {
            "certSANs": [model.ENDPOINT],  # also if the owner's endpoint is a load balancer
            "extraArgs": _named({"etcd-servers": etcd_url("127.0.0.1"), "profiling": "false"}),
            "extraEnvs": _named(_SMALL_HEAP),
        },
        "controllerManager": {"extraEnvs": _named(_SMALL_HEAP)},
        "scheduler": {"extraEnvs": _named(_SMALL_HEAP)},
        "etcd": {
            "local": {
                "dataDir": f"{ETCD_DATA}/{node.etcd_data}",
                "extraArgs": _named(_etcd_options(node)),
                "extraEnvs": _named(_SMALL_HEAP),
            },
        },
    }


def _etcd_options(node: Node) -> dict[str, str]:
    """The cluster's own etcd has the usual ports."""
    peers = (f"{name}={etcd_peer_url(address)}" for name, address in node.etcd_peers.items())
    options = {
        "listen-client-urls": f"{etcd_url('127.0.0.1')},{etcd_url(node.address)}",
        "advertise-client-urls": etcd_url(node.address),
        "listen-peer-urls": etcd_peer_url(node.address),
        "initial-advertise-peer-urls": etcd_peer_url(node.address),
        "initial-cluster": ",".join(peers),
        "initial-cluster-state": "new" if node.is_founder else "existing",
    }
    return options | ({"force-new-cluster": "true"} if node.is_alone else {})


def _kubelet() -> Document:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": KUBELET,
        "authentication": {"x509": {"clientCAFile": f"{model.PKI}/ca.crt"}},
        "cgroupDriver": "systemd",
        "containerRuntimeEndpoint": _SOCKET,
        "failSwapOn": False,
        "resolvConf": RESOLV_CONF,
        "rotateCertificates": True,
        "serializeImagePulls": False,
        "shutdownGracePeriod": "25s",
        "shutdownGracePeriodCriticalPods": "10s",
        "staticPodPath": "/etc/kubernetes/manifests",
    }


def _proxy() -> Document:
    # With Debian's nft, the mode nftables of some versions loses all services when it restarts.
    return {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "iptables",
    }


def dns_patch(node: Node) -> Document:
    """Return the patch that puts CoreDNS's two pods on different nodes, best on control planes.

    A worker with such a pod could answer for every name in the cluster.
    """
    on_control_plane = {"matchExpressions": [{"key": api.CONTROL_PLANE, "operator": "Exists"}]}
    preferred = [{"weight": 100, "preference": on_control_plane}]
    constraint = {
        "topologyKey": "kubernetes.io/hostname",
        "maxSkew": 1,
        "minDomains": min(node.size, 2),
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"k8s-app": "kube-dns"}},
    }
    pod = {
        "affinity": {
            "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}
        },
        "topologySpreadConstraints": [constraint],
    }
    return {"spec": {"template": {"spec": pod}}}


def kubeconfig(server: str, cluster: Document, user: Document) -> Document:
    """Return a kubeconfig with one context."""
    name = "proa"
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": name, "cluster": {"server": server, **cluster}}],
        "users": [{"name": name, "user": user}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "current-context": name,
    }
