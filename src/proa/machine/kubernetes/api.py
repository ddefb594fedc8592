"""The few requests that Proa sends to the API server. kubectl takes too long to start."""

from __future__ import annotations

import http.client
import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from proa.machine.kubernetes import model
from proa.machine.kubernetes.model import Node
from proa.machine.system import kubernetes
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.system.tls import client_context
from proa.wire.text import printable

NODES = "/api/v1/nodes"
CONFIG_MAPS = "/api/v1/namespaces/kube-system/configmaps"
DNS_PODS = "/api/v1/namespaces/kube-system/pods?labelSelector=k8s-app%3Dkube-dns"
_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
OVERVIEW = "proa"
"""The name of the ConfigMap with the overview."""
ADMIN_CERTIFICATE = f"{model.DIRECTORY}/admin.pem"
DRAINED = "proa/drained"
"""The annotation of a node that Proa has cordoned."""
PROBLEM = "proa/problem"
"""The annotation that says why a node cannot upgrade."""
CONTROL_PLANE = "node-role.kubernetes.io/control-plane"

Document = dict[str, Any]


class ApiError(MachineError):
    """A request has failed. ``status`` is 0 if the server has not answered."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(Code.UNEXPECTED, f"Kubernetes' API: {printable(message)[:300]}")
        self.status = status


@dataclass(frozen=True)
class Api:
    """The API server at ``host``. ``certificate`` is a file that also has the key."""

    system: System
    host: str
    certificate: str

    @classmethod
    def as_node(cls, system: System, node: Node) -> Api:
        return cls(system, node.api_host, model.KUBELET_CERTIFICATE)

    @classmethod
    def as_admin(cls, system: System, node: Node) -> Api:
        """Return the client that only a control plane has."""
        return cls(system, node.address, ADMIN_CERTIFICATE)

    def get(self, path: str) -> Document:
        return self._request("GET", path)

    def find(self, path: str) -> Document | None:
        """Return an object, or None if it does not exist."""
        try:
            return self.get(path)
        except ApiError as error:
            if error.status == 404:
                return None
            raise

    def items(self, path: str) -> list[Document]:
        return list(self.get(path)["items"])

    def pods_on(self, node: str) -> list[Document]:
        return self.items(f"/api/v1/pods?fieldSelector=spec.nodeName%3D{node}")

    def has_heard_from(self, node: Document) -> bool:
        """Return whether this machine's kubelet has reported its node since the boot began."""
        system = self.system
        boot_id = node.get("status", {}).get("nodeInfo", {}).get("bootID")
        if boot_id != system.text("/proc/sys/kernel/random/boot_id"):
            return False
        if not system.updated_quietly:
            return True
        # The kernel's boot ID has not changed. kubelet renews the lease every ten seconds.
        lease = self.find(f"{_LEASES}/{node['metadata']['name']}")
        if lease is None:
            return False
        renewed = datetime.fromisoformat(lease["spec"]["renewTime"]).timestamp()
        return renewed > system.now() - system.uptime

    def evict(self, pod: Document, *, dry_run: bool) -> None:
        """Delete a pod if its PodDisruptionBudget allows that. Otherwise, the status is 429."""
        metadata = {key: pod["metadata"][key] for key in ("namespace", "name")}
        path = "/api/v1/namespaces/{namespace}/pods/{name}/eviction".format(**metadata)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
        self._request("POST", f"{path}?dryRun=All" if dry_run else path, eviction)

    def patch(self, path: str, changes: Mapping[str, Any]) -> None:
        self._request("PATCH", path, changes, "application/merge-patch+json")

    def annotate(self, node: str, annotation: str, text: str | None) -> None:
        """Set an annotation of a node, or remove it."""
        self.patch(f"{NODES}/{node}", {"metadata": {"annotations": {annotation: text}}})

    def apply(self, collection: str, document: Mapping[str, Any]) -> None:
        """Create an object, or set these of its fields."""
        path = f"{collection}/{document['metadata']['name']}?fieldManager=proa&force=true"
        self._request("PATCH", path, document, "application/apply-patch+yaml")

    def delete(self, path: str) -> None:
        if self.find(path) is not None:
            self._request("DELETE", path)

    def _request(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        content_type: str = "application/json",
    ) -> Document:
        files = (f"{model.PKI}/ca.crt", self.certificate)
        try:
            context = client_context(*map(self.system.path, files))
            connection = http.client.HTTPSConnection(
                self.host, kubernetes.API_PORT, timeout=10, context=context
            )
            try:
                content = None if body is None else json.dumps(body)
                connection.request(method, path, content, {"Content-Type": content_type})
                response = connection.getresponse()
                text = response.read()
            finally:
                connection.close()
            answer: Document = json.loads(text)
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise ApiError(f"{self.host}: {error}") from None
        if response.status >= 300:
            raise ApiError(str(answer.get("message", response.status)), response.status)
        return answer


def is_ready(document: Document) -> bool:
    """Return whether a node or a pod is ready."""
    conditions = document.get("status", {}).get("conditions", ())
    return any(entry["type"] == "Ready" and entry["status"] == "True" for entry in conditions)


def why_not_ready(document: Document) -> str:
    conditions = document.get("status", {}).get("conditions", ())
    messages = (entry.get("message", "") for entry in conditions if entry["type"] == "Ready")
    return printable(next(messages, ""))[:200]


def annotation(document: Document, name: str) -> str:
    return printable(document["metadata"].get("annotations", {}).get(name, ""))


def name_of(pod: Document) -> str:
    return f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"


def daemon_set_of(pod: Document) -> str:
    """Return the name of a pod's DaemonSet, or ""."""
    owners = pod["metadata"].get("ownerReferences", ())
    return next((owner["name"] for owner in owners if owner["kind"] == "DaemonSet"), "")


def belongs_to_node(pod: Document) -> bool:
    """Return whether a pod always starts again on the same node."""
    return bool(daemon_set_of(pod)) or is_static(pod)


def belongs_to_operator(pod: Document) -> bool:
    """Return whether a custom resource owns a pod. The API groups of those have a dot."""
    owners = pod["metadata"].get("ownerReferences", ())
    return any("." in owner["apiVersion"] for owner in owners)


def has_ended(pod: Document) -> bool:
    """Return whether a pod will never run again. Kubernetes still lists it."""
    return pod.get("status", {}).get("phase") in ("Succeeded", "Failed")


def is_static(pod: Document) -> bool:
    """Return whether kubelet runs a pod from a file."""
    return "kubernetes.io/config.mirror" in pod["metadata"].get("annotations", {})
