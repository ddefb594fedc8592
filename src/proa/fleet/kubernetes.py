"""Let the machines of a fleet form a cluster with Kubernetes, if the recipe has it."""

from __future__ import annotations

import json

from proa.client.http import Client
from proa.factory.recipe import Recipe
from proa.factory.takeover.remote import Remote
from proa.fleet import access, transfer
from proa.fleet.directory import Fleet
from proa.machine.system import KUBERNETES_CONF
from proa.release.progress import Progress
from proa.server.cluster import admin
from proa.wire.errors import UserError

CLUSTER = "fleet"
CONTROL_PLANES = 3
"""A smaller fleet has one: two would be less reliable."""

_JOINED = "/etc/proa/fleet/cluster"
"""Has the URL of the server through which the machine has joined."""
_APPLY = """
umask 077
cat > /run/fleet-cluster.yaml
trap 'rm /run/fleet-cluster.yaml' EXIT
proactl config apply /run/fleet-cluster.yaml
"""


def is_missing(fleet: Fleet, remote: Remote, plan: Recipe) -> bool:
    """Return whether a machine has to join, or to learn that the server has moved."""
    if not plan.kubernetes:
        return False
    if joined := transfer.read(remote, _JOINED):
        return joined != fleet.url
    return not transfer.read(remote, KUBERNETES_CONF)  # the owner's cloud-config may do it all


def join(fleet: Fleet, remote: Remote, server: Client, plan: Recipe) -> None:
    """Give a machine a join token that works once, and the recipe's lowest version."""
    if any(cluster.name == CLUSTER for cluster in server.call(admin.list_clusters)):
        invitation = server.call(admin.invite, CLUSTER, uses=1, url=fleet.url)
    else:
        size = CONTROL_PLANES if len(fleet.machines) >= CONTROL_PLANES else 1
        invitation = server.call(admin.create_cluster, CLUSTER, size, uses=1, url=fleet.url)
    document = invitation.cloud_config(min(plan.kubernetes))
    remote.run(_APPLY, stdin=document.encode(), seconds=1800)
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
