"""Move this machine to another minor version: enable its extension, and reboot in turn.

A node must be drained for this anyway. The reboot does that, and lets the next machine
wait until this one is Ready.
"""

from __future__ import annotations

from proa.machine.kubernetes import api, model
from proa.machine.kubernetes.api import Api
from proa.machine.kubernetes.model import Node
from proa.machine.reboot import gates, manager
from proa.machine.system import downloads
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.update import KUBERNETES_EXTENSION, extensions, progress, settings
from proa.machine.update.trial import Phase, Trial
from proa.wire.kubernetes import extension, is_version

_RETRY_SECONDS = 60


def step(system: System, client: Api, node: Node, version: str) -> None:
    """Begin the upgrade of this node. If that fails, `proactl kubernetes status` says why."""
    try:
        ensure_version(system, version)
    except MachineError as error:
        client.annotate(node.name, api.PROBLEM, error.message)
        raise
    client.annotate(node.name, api.PROBLEM, None)


def ensure_version(system: System, version: str) -> None:
    """Let this machine reboot into a minor version, unless it runs that one."""
    if model.installed_minor(system) == version:
        return
    if not is_version(version):
        raise MachineError(Code.UNEXPECTED, f"the cluster has the unknown version {version!r}")
    name = extension(version)
    if system.text(KUBERNETES_EXTENSION) != name:
        try:
            _enable(system, name)
        except MachineError:
            system.sleep(_RETRY_SECONDS)
            raise
    # After `proactl reboot --cancel`, the request exists, too.
    if not system.path(gates.REQUEST).exists():
        print(f"rebooting for Kubernetes {version}", flush=True)
        manager.request(system, settings.read(system), f"the upgrade to Kubernetes {version}")


def _enable(system: System, name: str) -> None:
    """Download an extension, and let the next boot use it instead of this one."""
    with progress.lock(system):
        # That version has only the old extension, and its trial would judge both changes.
        if Trial(system).phase is Phase.STAGED:
            raise MachineError(Code.BUSY, "a system update is staged, and must start first")
        extensions.fetch_one(system, name, downloads.TIMEOUTS, print)
        model.write(system, KUBERNETES_EXTENSION, f"{name}\n", 0o644)
