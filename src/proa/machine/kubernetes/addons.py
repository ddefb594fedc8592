"""Install what the cluster needs once: the rights of nodes, kube-proxy and CoreDNS."""

from __future__ import annotations

from collections.abc import Mapping

from proa.machine.kubernetes import api, kubeadm
from proa.machine.kubernetes.api import Api, Document
from proa.machine.kubernetes.kubeadm import Documents
from proa.machine.kubernetes.model import Node
from proa.machine.system.machine import System

_RBAC = "rbac.authorization.k8s.io"


def _role(kind: str, rule: Document) -> Document:
    return {
        "apiVersion": f"{_RBAC}/v1",
        "kind": kind,
        "metadata": {"name": "proa"},
        "rules": [rule],
    }


def _for_nodes(kind: str) -> Document:
    return {
        "apiVersion": f"{_RBAC}/v1",
        "kind": f"{kind}Binding",
        "metadata": {"name": "proa"},
        "roleRef": {"apiGroup": _RBAC, "kind": kind, "name": "proa"},
        "subjects": [{"apiGroup": _RBAC, "kind": "Group", "name": "system:nodes"}],
    }


_READ_OVERVIEW = {
    "apiGroups": [""],
    "resources": ["configmaps"],
    "resourceNames": [api.OVERVIEW],
    "verbs": ["get"],
}
_DRAIN = {"apiGroups": ["apps"], "resources": ["daemonsets"], "verbs": ["get"]}

OBJECTS: Mapping[str, Document] = {
    f"/apis/{_RBAC}/v1/namespaces/kube-system/roles": _role("Role", _READ_OVERVIEW),
    f"/apis/{_RBAC}/v1/namespaces/kube-system/rolebindings": _for_nodes("Role"),
    f"/apis/{_RBAC}/v1/clusterroles": _role("ClusterRole", _DRAIN),
    f"/apis/{_RBAC}/v1/clusterrolebindings": _for_nodes("ClusterRole"),
    "/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets": {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": "coredns"},
        "spec": {
            "maxUnavailable": 1,
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
            "selector": {"matchLabels": {"k8s-app": "kube-dns"}},
        },
    },
}
"""Proa's own objects, by their collection."""


def install(system: System, node: Node, configuration: Documents) -> None:
    admin = Api.as_admin(system, node)
    for collection, document in OBJECTS.items():
        admin.apply(collection, document)
    # This also gives admin.conf its rights.
    kubeadm.phase(system, configuration, "bootstrap-token", "--skip-token-print")
    kubeadm.phase(system, configuration, "upload-config", "kubeadm")
    kubeadm.phase(system, configuration, "addon", "all")
