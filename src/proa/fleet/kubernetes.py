"""Let the machines of a fleet form a cluster with Kubernetes, if the recipe has it."""

from __future__ import annotations

import json
from collections.abc import Iterator

import yaml

from proa.client.http import Client
from proa.factory.recipe import Recipe
from proa.fleet import access
from proa.fleet.directory import Fleet
from proa.install import preflight
from proa.machine.cloudconfig import seed
from proa.machine.cloudconfig.changes.files import CLUSTER_CONF
from proa.machine.kubernetes.model import NODE_FILE
from proa.machine.system import KUBERNETES_CONF
from proa.machine.update import EXTENSIONS_SERVICE, KUBERNETES_EXTENSION
from proa.progress import Progress
from proa.server.cluster import admin
from proa.ssh import transfer
from proa.ssh.connection import Remote, Unreachable
from proa.wire.errors import ErrorKind, UserError
from proa.wire.kubernetes import extension, version_of

CLUSTER = "fleet"
CONTROL_PLANES = 3
"""A smaller fleet has one: two would be less reliable."""

_JOINED = "/etc/proa/fleet/cluster"
"""Has the URL of the server through which the machine has joined."""
# The settings also become a part of the machine's vendor-data, which is JSON after the first line.
# So they stay if the owner removes `proa.kubernetes` from the fleet's cloud-config.
_SAVE = f"""
cd /{seed.DIRECTORY}
umask 077
{{ cat; [ ! -e vendor-data ] || tail -n +2 vendor-data; }} | jq -s '.[1] + .[0]' > .merged
{{ echo '#cloud-config'; cat .merged; }} > .new
sync .new && mv .new vendor-data && rm .merged
"""
_DOCUMENT = "/run/proa/fleet-cluster.yaml"


def in_order(fleet: Fleet) -> list[str]:
    """Return the machines in the order in which they join. The first ones become control planes."""
    return sorted(fleet.machines, key=lambda name: name != fleet.first)


def preflight_errors(memory: int, position: int) -> Iterator[str]:
    """Yield why so many bytes are too few for the machine at this position of :func:`in_order`."""
    memory_mib = memory >> 20
    if position == 0 and memory_mib < 4 * preflight.MIB_PER_GB:
        yield f"it has {memory_mib} MiB of memory; to build and run Kubernetes, it needs 4 GB"
    elif position < CONTROL_PLANES and memory_mib < 2 * preflight.MIB_PER_GB:
        yield f"it has {memory_mib} MiB of memory; a control plane of Kubernetes needs 2 GB"


def check_control_planes(fleet: Fleet) -> None:
    """Raise :class:`UserError` if a future control plane does not answer, or is too small."""
    try:
        with access.connected(fleet, fleet.first) as first:
            if _has_cluster(first):
                return
    except Unreachable:
        return  # no machine can join without it
    for position, name in enumerate(in_order(fleet)[:CONTROL_PLANES]):
        try:
            with access.connected(fleet, name) as remote:
                memory = preflight.memory_size(transfer.read(remote, "/proc/meminfo"), "MemTotal")
        except Unreachable as error:
            # The others would wait for it, and not reboot for updates meanwhile.
            message = f"Kubernetes cannot start without {name}: {error.message}"
            hint = f"start it, or run `proa machines remove {name}`"
            raise UserError(message, hint=hint, kind=ErrorKind.UNREACHABLE) from None
        if problem := next(preflight_errors(memory, position), ""):
            hint = "give it more memory, or remove `kubernetes` from the recipe"
            raise UserError(f"{name} cannot run Kubernetes: {problem}", hint=hint)


def check_version(name: str, remote: Remote, plan: Recipe) -> None:
    """Raise :class:`UserError` if a node could not update to releases of this recipe."""
    version = _dropped_version(remote, plan)
    if version and transfer.read(remote, NODE_FILE):
        both = json.dumps(sorted({version, *plan.kubernetes}))
        raise UserError(
            f"{name} runs Kubernetes {version}, and would get no updates with this recipe",
            hint=f"write kubernetes = {both}; `proactl kubernetes upgrade` changes the version",
            kind=ErrorKind.WRONG_STATE,
        )


def is_missing(fleet: Fleet, remote: Remote, plan: Recipe) -> bool:
    """Return whether a machine has to join, or to learn another server or another version."""
    if not plan.kubernetes:
        return False
    if joined := transfer.read(remote, _JOINED):
        return joined != fleet.url or _waits_for_other_version(remote, plan)
    return not _has_cluster(remote)  # the owner may have one


def _has_cluster(remote: Remote) -> bool:
    return remote.run(f"test -e {CLUSTER_CONF}; echo $?") == "0"


def _waits_for_other_version(remote: Remote, plan: Recipe) -> bool:
    return bool(_dropped_version(remote, plan)) and not transfer.read(remote, NODE_FILE)


def _dropped_version(remote: Remote, plan: Recipe) -> str:
    """Return a machine's version of Kubernetes if the recipe lacks it, or ""."""
    version = version_of(transfer.read(remote, KUBERNETES_EXTENSION))
    return "" if version in plan.kubernetes else version


def join(fleet: Fleet, remote: Remote, server: Client, plan: Recipe) -> None:
    """Give a machine a join token that works once, and the recipe's lowest version."""
    if _find_cluster(server):
        invitation = server.call(admin.invite, CLUSTER, uses=1, url=fleet.url)
    else:
        size = CONTROL_PLANES if len(fleet.machines) >= CONTROL_PLANES else 1
        invitation = server.call(admin.create_cluster, CLUSTER, size, uses=1, url=fleet.url)
    version = min(plan.kubernetes)
    document = invitation.cloud_config(version)
    remote.run(f"set -e\n{_SAVE}", stdin=json.dumps(yaml.safe_load(document)).encode())
    if transfer.read(remote, KUBERNETES_CONF):  # perhaps with the owner's networks
        document = invitation.cloud_config()
    transfer.write(remote, _DOCUMENT, document, 0o600)
    remote.run(f"proactl config apply {_DOCUMENT} && rm {_DOCUMENT}", seconds=1800)
    if _waits_for_other_version(remote, plan):  # a cloud-config only sets the first one
        transfer.write(remote, KUBERNETES_EXTENSION, f"{extension(version)}\n")
        remote.run(f"systemctl restart --no-block {EXTENSIONS_SERVICE}")
    transfer.write(remote, _JOINED, fleet.url)


def grow(fleet: Fleet, progress: Progress) -> None:
    """Go from one control plane to three when the third machine has joined."""
    if len(fleet.machines) != CONTROL_PLANES:
        return
    command = f"proactl cluster resize {CONTROL_PLANES}"
    try:
        with access.connected(fleet, fleet.first) as first:
            status = json.loads(first.run("proactl kubernetes status --json || [ $? = 3 ]"))
            if status["size"] == 1:
                first.run(command)
    except UserError as error:
        progress.warn(
            f"warning: cannot add control planes now: {error.message}\n"
            f"  Do it later: proa ssh {fleet.first} sudo {command}"
        )


def forget_if_lost(fleet: Fleet, progress: Progress) -> None:
    """Let a new first machine start a new cluster if the lost one was the only control plane.

    It would wait for that machine for ever, and not reboot for updates.
    """
    if len(fleet.machines) > CONTROL_PLANES:
        return  # it had three, even if the backup is from an earlier time
    with access.connected(fleet, fleet.first) as first:
        if _has_cluster(first):
            return
    with access.api(fleet) as server:
        cluster = _find_cluster(server)
        if cluster is None or not 0 < len(cluster.machines) < CONTROL_PLANES:
            return
        if any(_answers(fleet, name) for name in fleet.machines if name != fleet.first):
            return
        server.call(admin.delete_cluster, CLUSTER)
    progress.warn("warning: Kubernetes has lost its only control plane, and starts again empty")


def _find_cluster(server: Client) -> admin.ListedCluster | None:
    clusters = server.call(admin.list_clusters)
    return next((cluster for cluster in clusters if cluster.name == CLUSTER), None)


def _answers(fleet: Fleet, name: str) -> bool:
    try:
        with access.connected(fleet, name):
            return True
    except UserError:  # somebody else may have its address by now
        return False
