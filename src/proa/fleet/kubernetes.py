"""Let the machines of a fleet form a cluster with Kubernetes, if the recipe has it."""

from __future__ import annotations

import json

import yaml

from proa.client.http import Client
from proa.factory.recipe import Recipe
from proa.factory.takeover.remote import Remote
from proa.fleet import access, transfer
from proa.fleet.directory import Fleet
from proa.machine.cloudconfig import seed
from proa.machine.cloudconfig.changes.files import CLUSTER_CONF
from proa.machine.system import KUBERNETES_CONF
from proa.release.progress import Progress
from proa.server.cluster import admin
from proa.wire.errors import UserError

CLUSTER = "fleet"
CONTROL_PLANES = 3
"""A smaller fleet has one: two would be less reliable."""

_JOINED = "/etc/proa/fleet/cluster"
"""Has the URL of the server through which the machine has joined."""
# The machine's own cloud-config would remove what another document has written. So the settings
# also become a part of its vendor-data, which is JSON after the first line.
_SAVE = f"""
cd /{seed.DIRECTORY}
umask 077
{{ cat; [ ! -e vendor-data ] || tail -n +2 vendor-data; }} | jq -s '.[1] + .[0]' > .merged
{{ echo '#cloud-config'; cat .merged; }} > .new
sync .new && mv .new vendor-data && rm .merged
"""
_DOCUMENT = "/run/proa/fleet-cluster.yaml"


def is_missing(fleet: Fleet, remote: Remote, plan: Recipe) -> bool:
    """Return whether a machine has to join, or to learn that the server has moved."""
    if not plan.kubernetes:
        return False
    if joined := transfer.read(remote, _JOINED):
        return joined != fleet.url
    return remote.run(f"test -e {CLUSTER_CONF}; echo $?") != "0"  # the owner may have a cluster


def join(fleet: Fleet, remote: Remote, server: Client, plan: Recipe) -> None:
    """Give a machine a join token that works once, and the recipe's lowest version."""
    if any(cluster.name == CLUSTER for cluster in server.call(admin.list_clusters)):
        invitation = server.call(admin.invite, CLUSTER, uses=1, url=fleet.url)
    else:
        size = CONTROL_PLANES if len(fleet.machines) >= CONTROL_PLANES else 1
        invitation = server.call(admin.create_cluster, CLUSTER, size, uses=1, url=fleet.url)
    document = invitation.cloud_config(min(plan.kubernetes))
    remote.run(f"set -e\n{_SAVE}", stdin=json.dumps(yaml.safe_load(document)).encode())
    if transfer.read(remote, KUBERNETES_CONF):  # perhaps with the owner's networks
        document = invitation.cloud_config()
    transfer.write(remote, _DOCUMENT, document, 0o600)
    remote.run(f"proactl config apply {_DOCUMENT} && rm {_DOCUMENT}", seconds=1800)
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
