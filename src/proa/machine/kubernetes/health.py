"""The findings for this node and its pods, which become a part of the machine's verdict."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection
from datetime import datetime

from proa.machine.kubernetes import additions, api, model
from proa.machine.kubernetes.api import Api, ApiError, Document
from proa.machine.kubernetes.model import Node
from proa.machine.system import FetchError, http, kubernetes
from proa.machine.system.kubernetes import NODE
from proa.machine.system.machine import System
from proa.wire.findings import Cause, Condition, Finding, Role, State
from proa.wire.record import replace

SETTINGS = "Kubernetes settings"
_EFFECT_SECONDS = 30
"""Until kubelet has stopped the pods with the old settings, new ones only seem to work."""


def observe(system: System) -> Condition:
    node = model.load_node(system)
    if node is None:
        return {}
    return {SETTINGS: of_settings(system), **_node_and_pods(system, node)}


def of_settings(system: System) -> Finding:
    """Return whether the node uses what the owner has added to its configuration."""
    added = additions.read(system)
    record = additions.load_record(system)
    if added == record.rejected:
        finding = Finding(State.BROKEN, f"Kubernetes cannot use its settings: {record.problem}")
    elif added != record.accepted or abs(additions.seconds_since_record(system)) < _EFFECT_SECONDS:
        finding = Finding(State.STARTING, "Kubernetes is still applying its settings")
    else:
        finding = Finding(State.HEALTHY)
    booted = system.now() - system.uptime
    return replace(
        finding,
        role=Role.PERMANENT,
        parent=NODE,
        definition=hashlib.sha256(json.dumps(added).encode()).hexdigest(),
        defined_after_boot=any(file.stat().st_mtime > booted for file in additions.files(system)),
    )


def _node_and_pods(system: System, node: Node) -> Condition:
    if problem := _kubelet_problem():
        return {NODE: _node(State.UNHEALTHY, f"kubelet does not answer: {problem}")}
    client = Api.as_node(system, node)
    try:
        stored = client.get(f"{api.NODES}/{node.name}")
        is_current = client.has_heard_from(stored)
        pods = client.pods_on(node.name)
    except ApiError as error:
        state = State.UNHEALTHY if node.is_control_plane or error.status else State.UNREACHABLE
        return {NODE: _node(state, error.message)}
    running = {kubernetes.container_id(group) for group in kubernetes.containers(system)}
    condition = {NODE: of_node(stored, is_current=is_current)}
    now = system.now()
    for pod in pods:
        if finding := of_pod(pod, running, now=now, booted=now - system.uptime):
            condition[part_of(pod)] = finding
    return condition


def _kubelet_problem() -> str:
    try:
        with http.request("GET", "http://127.0.0.1:10248/healthz", seconds=10, proxy=False):
            return ""
    except FetchError as error:
        return error.reason


def _node(state: State, detail: str = "") -> Finding:
    return Finding(state, detail, Role.PERMANENT)


def of_node(stored: Document, *, is_current: bool) -> Finding:
    if not is_current:
        return _node(State.UNHEALTHY, "kubelet has not reported to the API server since the boot")
    if not api.is_ready(stored):
        return _node(State.UNHEALTHY, f"the node is not Ready: {api.why_not_ready(stored)}")
    return _node(State.HEALTHY)


def part_of(pod: Document) -> str:
    """Return the name of a pod's part. That of a DaemonSet stays when its pod is replaced."""
    if daemon_set := api.daemon_set_of(pod):
        return f"DaemonSet {pod['metadata']['namespace']}/{daemon_set}"
    return f"pod {api.name_of(pod)}"


def of_pod(pod: Document, running: Collection[str], *, now: float, booted: float) -> Finding | None:
    """Return the finding for a pod, or None if it has ended, is ending or is meant to end.

    ``running`` are the IDs of the containers on this machine: the API server can be out of date.
    """
    metadata = pod["metadata"]
    if "deletionTimestamp" in metadata or pod["spec"].get("restartPolicy", "Always") != "Always":
        return None
    if api.has_ended(pod) and not api.belongs_to_node(pod):
        return None  # by a shutdown or an eviction; its replacement may be on any node
    containers = pod.get("status", {}).get("containerStatuses", ())
    ids = {container.get("containerID", "").rpartition("/")[2] for container in containers}
    states = [container.get("state", {}) for container in containers]
    starts = [_time(state["running"]["startedAt"]) for state in states if "running" in state]
    reasons = [state["waiting"].get("reason", "") for state in states if "waiting" in state]
    is_ready = api.is_ready(pod) and ids <= set(running)
    is_new = _time(metadata["creationTimestamp"]) > booted
    return Finding(
        State.HEALTHY if is_ready else State.UNHEALTHY,
        "" if is_ready else ", ".join(filter(None, reasons)) or "it is not ready",
        # A pod may move to another node, but one that is here must work as before.
        Role.TEMPORARY,
        age=now - max(starts) if is_ready and starts else None,
        cause=Cause.NONE if is_ready else Cause.HEALTH_CHECK,
        parent=NODE,
        definition=metadata.get("labels", {}).get("controller-revision-hash", metadata["uid"]),
        defined_after_boot=is_new and not api.is_static(pod),
        has_secrets=True,
    )


def _time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
