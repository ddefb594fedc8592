"""Join and leave a fleet's cluster, and change its members. Each task waits for its result.

The client for etcd is slow to import, so that happens only where it is needed.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from proa.machine.fleet import store
from proa.machine.system import KUBERNETES_CONF, etcd_settings
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.tasks import DIRECTORY
from proa.machine.tasks.cloud_config import SEED
from proa.machine.update import EXTENSIONS_SERVICE, KUBERNETES_EXTENSION
from proa.wire.errors import UserError
from proa.wire.kubernetes import extension, version_of
from proa.wire.tasks import ClusterState, JoinCluster, RemoveFromCluster, ResizeCluster

if TYPE_CHECKING:
    from proa.machine.cluster.overview import Overview

CLUSTER_CONF = "/etc/proa/cluster.conf"
NODE_FILE = "/var/lib/proa/kubernetes/node.json"

_JOINED = f"{DIRECTORY}/cluster"
_STATE = "/var/lib/proa/cluster"
_ETCD_DATA = "/var/lib/etcd"
_FORMER = "/var/lib/proa/former-clusters"
# There, the settings stay if the owner removes `proa.kubernetes` from the cloud-config.
_VENDOR_DATA = f"{SEED}/vendor-data"
_DOCUMENT = "/run/proa/fleet-cluster.yaml"
"""While it exists, the vendor-data may have a newer token than :data:`CLUSTER_CONF`."""
_HEADER = "#cloud-config\n"
_AGENT = "proa-cluster.service"
_ETCD_PORTS = (2379, 2380)
_APPLY_SECONDS = 1800
_WAIT_SECONDS = 240


def read(system: System, *, is_first: bool) -> ClusterState:
    """Return the machine's part in a cluster."""
    is_node = bool(system.text(NODE_FILE))
    state = ClusterState(
        is_configured=system.path(CLUSTER_CONF).exists(),
        is_owners=_is_owners(system),
        kubernetes=version_of(system.text(KUBERNETES_EXTENSION)),
        is_node=is_node,
        control_planes=_control_planes(system) if is_first and is_node else 0,
    )
    if state.is_owners:
        return state
    joined = _joined(system)
    is_member = etcd_settings.is_member(system)
    cluster = _overview(system) if is_member else None
    return replace(
        state,
        joined_through=system.text(_JOINED),
        token=_join_url(system).partition("#")[0].rpartition("/")[2],
        authority=joined.get("authority", ""),
        name=joined.get("name", ""),
        is_member=is_member,
        members=tuple(cluster.voters if cluster else joined.get("members", ())),
        size=cluster.size if cluster else 0,
        machines=tuple(cluster.machines if cluster else ()),
        is_used=cluster is None or cluster.is_used,
    )


def _is_owners(system: System) -> bool:
    if url := _join_url(system):
        return url not in system.text(_VENDOR_DATA) and not system.path(_DOCUMENT).exists()
    return etcd_settings.own_etcd(system) is not None


def _join_url(system: System) -> str:
    return assignments(system.text(CLUSTER_CONF)).get("JOIN", "")


def _joined(system: System) -> dict[str, Any]:
    with contextlib.suppress(ValueError):  # the agent joins again
        return dict(json.loads(system.text(f"{_STATE}/joined.json")))
    return {}


def _overview(system: System) -> Overview | None:
    from proa.machine.cluster import overview

    return overview.read(system)


def _control_planes(system: System) -> int:
    result = system.run(["proactl", "kubernetes", "status", "--json"], 60)
    try:
        return int(json.loads(result.output)["size"])
    except (ValueError, KeyError):
        return 0  # Kubernetes does not answer


# --- Joining ---


def join(system: System, task: JoinCluster) -> str:
    """Apply the settings of the cluster, also for later boots. Return what :func:`leave` does."""
    if _is_owners(system):
        raise UserError("its cloud-config has just declared another cluster, which it keeps")
    is_new = task.leaves or not _joined(system)
    settings = {} if is_new else _fleet_settings(system).get("cluster", {})
    if is_new and task.is_private:
        settings["address"] = _private_address(system)
    if not system.path(CLUSTER_CONF).exists():
        _check_ports()
    if is_new:
        _check_members(task.members)
    # The old settings stay meanwhile, or a staged update would start without a turn.
    kept = _forget_cluster(system) if task.leaves else ""
    try:
        _configure(system, settings | {"join": task.join}, task)
        if not is_new:
            _register_again(system)
        if task.waits:
            _wait(system, "it has not joined the cluster", lambda cluster: _is_up(system, cluster))
    except UserError:
        # Otherwise, it would wait for its turn to reboot, and never update.
        if is_new and not task.kubernetes:
            leave(system)
        raise
    system.files.replace(system.path(_JOINED), task.server_url)
    return kept


def _private_address(system: System) -> str:
    peer = store.read(system).machines.get(store.own_name(system))
    if peer is None:
        raise UserError("it is not in the private network yet", hint="run `proa deploy`")
    return peer.address


def _check_ports() -> None:
    for port in _ETCD_PORTS:
        try:
            socket.create_server(("0.0.0.0", port)).close()  # noqa: S104 (it accepts nothing)
        except OSError:
            hint = "the cluster needs it for etcd, so give that program another port"
            raise UserError(f"a program uses TCP port {port}", hint=hint) from None


def _check_members(members: Sequence[str]) -> None:
    for address in [*members] * 3:
        with contextlib.suppress(OSError), socket.create_connection((address, _ETCD_PORTS[0]), 5):
            return
        time.sleep(1)
    if members:
        raise UserError(f"it cannot reach etcd at {', '.join(members)}")


def _configure(system: System, settings: dict[str, str], task: JoinCluster) -> None:
    applied: dict[str, Any] = {"cluster": settings}
    kubernetes = {"kubernetes": {"version": task.kubernetes}} if task.kubernetes else {}
    saved = _fleet_settings(system) | applied | kubernetes
    if not system.text(KUBERNETES_CONF):  # existing settings may have the owner's networks
        applied |= kubernetes
    system.files.replace(system.path(_DOCUMENT), _document({"proa": applied}), 0o600)
    _save_fleet_settings(system, saved)
    result = system.run(["proactl", "config", "apply", _DOCUMENT], _APPLY_SECONDS)
    if result.code != 0:
        raise UserError(f"cannot join the cluster: {result.output.strip()}")
    system.files.remove(system.path(_DOCUMENT))
    if task.replaces_version:  # a cloud-config only sets the first one
        system.files.replace(system.path(KUBERNETES_EXTENSION), f"{extension(task.kubernetes)}\n")
        system.output("systemctl", "restart", "--no-block", EXTENSIONS_SERVICE)


def _register_again(system: System) -> None:
    """Use the new token now, and name the members: the server may have come from a backup."""
    from proa.machine.cluster import joining

    settings, joined = joining.read_settings(system), joining.joined(system)
    if settings and joined:
        try:
            joining.renew(system, settings, joined.address, tuple(joined.members))
        except MachineError as error:
            raise UserError(f"cannot renew its certificate: {error.message}") from None


def _is_up(system: System, cluster: Overview) -> bool:
    return _joined(system).get("name") in cluster.up


def _vendor_data(system: System) -> dict[str, Any]:
    return dict(json.loads(system.text(_VENDOR_DATA).partition("\n")[2] or "{}"))


def _fleet_settings(system: System) -> dict[str, Any]:
    return dict(_vendor_data(system).get("proa", {}))


def _save_fleet_settings(system: System, settings: dict[str, Any]) -> None:
    document = _vendor_data(system) | {"proa": settings}
    document = {key: value for key, value in document.items() if value != {}}
    system.files.replace(system.path(_VENDOR_DATA), _document(document), 0o600)


def _document(content: dict[str, Any]) -> str:
    return f"{_HEADER}{json.dumps(content, indent=2)}\n"


def _wait(system: System, failure: str, is_done: Callable[[Overview], bool]) -> None:
    """Wait until the cluster has a quorum and is as desired, or raise :class:`UserError`."""
    end = system.monotonic() + _WAIT_SECONDS
    while (cluster := _overview(system)) is None or not is_done(cluster):
        if system.monotonic() > end:
            status = system.run(["systemctl", "show", "-P", "StatusText", _AGENT], 60).output
            hint = "see `journalctl -u proa-cluster -u etcd` there, and run `proa deploy` again"
            raise UserError(f"{failure} ({status.strip() or 'no status'})", hint=hint)
        system.sleep(1)


# --- Leaving ---


def leave(system: System) -> str:
    """Stop taking part in the cluster. A member keeps its data, and returns where that is.

    The name server stays, because containers may have its address.
    """
    if _is_owners(system):
        return ""
    kept = _forget_cluster(system)
    system.files.remove(system.path(CLUSTER_CONF))
    _save_fleet_settings(system, {})
    for path in (_JOINED, _DOCUMENT):
        system.files.remove(system.path(path))
    system.output("/usr/lib/proa/update-firewall")
    return kept


def _forget_cluster(system: System) -> str:
    """Stop etcd, put its data aside, and delete this machine's key. Return where the data is."""
    system.output("systemctl", "stop", _AGENT, "etcd.service")
    system.run(["systemctl", "reset-failed", _AGENT, "etcd.service"], 60)
    etcd_settings.remove_member(system)
    kept = f"{_FORMER}/{time.strftime('%Y-%m-%dT%H%M%SZ', time.gmtime(system.now()))}"
    for data in [*system.path(_ETCD_DATA).glob("*"), *system.path(_STATE).glob("snapshots")]:
        system.path(kept).mkdir(mode=0o700, parents=True, exist_ok=True)
        shutil.move(data, system.path(kept))
    shutil.rmtree(system.path(_STATE), ignore_errors=True)
    return kept if system.path(kept).exists() else ""


# --- Members ---


def resize(system: System, task: ResizeCluster) -> None:
    """Let other machines become members, or let this one be the only member."""
    from proa.machine.cluster import overview

    cluster = _overview(system)
    if cluster and len(cluster.up) < task.size:  # two members would be less reliable than one
        raise UserError(f"only {len(cluster.up)} machines of the cluster are up")
    system.output("proactl", "cluster", "resize", str(task.size))

    def has_size(cluster: Overview) -> bool:
        if task.size == 1:
            overview.remove_other_members(system)
        return len(cluster.voters) == task.size

    _wait(system, f"the cluster does not get to {task.size} members", has_size)


def remove(system: System, task: RemoveFromCluster) -> None:
    """Remove a machine with its turn to reboot, and with its node of Kubernetes."""
    if task.restores and _overview(system) is None:
        system.output("proactl", "cluster", "restore", "--yes")

    def is_removed(cluster: Overview) -> bool:
        if task.name in cluster.machines:  # etcd rejects this for seconds after each other change
            system.run(["proactl", "cluster", "remove", "--", task.name], 120)
        return task.name not in cluster.machines

    _wait(system, f"`proactl cluster remove {task.name}` does not succeed", is_removed)
