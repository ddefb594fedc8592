"""Move this node's pods to others before a reboot, and take pods again afterwards.

These are the extension's programs in pre-reboot.d and post-reboot.d.
"""

from __future__ import annotations

import re

from proa.machine.kubernetes import api, model
from proa.machine.kubernetes.api import Api
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

_DRAIN = ("drain", "--ignore-daemonsets", "--delete-emptydir-data", "--force")
_REHEARSAL_SECONDS = 30
_SPARE_SECONDS = 15


def before_reboot(system: System, seconds: int) -> None:
    """Drain the node within ``seconds``, or raise :class:`MachineError`."""
    end = system.monotonic() + seconds - _SPARE_SECONDS
    node = model.load_node(system)
    if node is None or model.load_overview(system).addresses.keys() <= {node.name}:
        return  # there is no other node
    client = Api.as_node(system, node)
    path = f"{api.NODES}/{node.name}"
    stored = client.find(path)
    if stored is None or not api.is_ready(stored):
        return  # its pods get no requests, and kubelet may never stop them
    # So that a budget that forbids the reboot does not cost the other pods their place.
    _drain(system, node.name, min(_REHEARSAL_SECONDS, seconds // 2), "--dry-run=server")
    if not stored["spec"].get("unschedulable"):  # or the owner wants it to stay cordoned
        marked = {"annotations": {api.DRAINED: "true"}}
        client.patch(path, {"metadata": marked, "spec": {"unschedulable": True}})
    _drain(system, node.name, int(end - system.monotonic()))


def _drain(system: System, name: str, seconds: int, *options: str) -> None:
    seconds = max(seconds, 1)
    kubectl = ("kubectl", f"--kubeconfig={model.KUBELET_CONF}", "--cache-dir=/run/proa/kubectl")
    done = system.run([*kubectl, *_DRAIN, name, f"--timeout={seconds}s", *options], seconds + 10)
    if done.code != 0:
        raise MachineError(Code.UNEXPECTED, explain(done.output))


def explain(output: str) -> str:
    """Return one line about a drain that has failed."""
    blocked = re.findall(r'evicting pods/"([^"]+)" -n "([^"]+)".*disruption budget', output)
    if blocked:
        pod, namespace = blocked[-1]
        return f"a PodDisruptionBudget does not allow the eviction of {namespace}/{pod}"
    lines = output.strip().splitlines()
    return f"cannot drain the node: {lines[-1] if lines else 'kubectl has failed'}"


def after_reboot(system: System) -> None:
    """Let the node take pods again. Raise :class:`MachineError` unless it is Ready."""
    node = model.load_node(system)
    if node is None:
        return
    client = Api.as_node(system, node)
    path = f"{api.NODES}/{node.name}"
    stored = client.get(path)
    # Right after a reboot, the API server still has the status from before it.
    boot = stored["status"]["nodeInfo"]["bootID"]
    if boot != system.text("/proc/sys/kernel/random/boot_id") or not api.is_ready(stored):
        raise MachineError(Code.UNEXPECTED, "the node is not Ready")
    if api.annotation(stored, api.DRAINED):
        unmarked = {"annotations": {api.DRAINED: None}}
        client.patch(path, {"metadata": unmarked, "spec": {"unschedulable": None}})
