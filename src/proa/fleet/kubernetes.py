"""Use the update server to let a fleet's machines form a cluster with Kubernetes."""

from __future__ import annotations

from proa.client.http import Client
from proa.fleet import access
from proa.fleet.directory import Fleet
from proa.fleet.model import JoinKubernetes
from proa.fleet.plan_cluster import CONTROL_PLANES
from proa.fleet.session import Session
from proa.progress import Progress
from proa.server.cluster import admin
from proa.ssh.machines import Machine
from proa.wire import tasks
from proa.wire.errors import UserError

CLUSTER = "fleet"


def join(fleet: Fleet, machine: Machine, step: JoinKubernetes) -> None:
    """Give a machine a join token that works once."""
    with access.api(fleet) as server:
        if _find_cluster(server):
            invitation = server.call(admin.invite, CLUSTER, uses=1, url=fleet.url)
        else:
            size = CONTROL_PLANES if len(fleet.machines) >= CONTROL_PLANES else 1
            invitation = server.call(admin.create_cluster, CLUSTER, size, uses=1, url=fleet.url)
    machine.run(tasks.JoinCluster(invitation.join, fleet.url, step.version, step.replaces_version))


def forget_if_lost(session: Session, progress: Progress) -> None:
    """Let a new first machine start a new cluster if the lost one was the only control plane.

    It would wait for that machine for ever, and not reboot for updates.
    """
    fleet = session.fleet
    if len(fleet.machines) > CONTROL_PLANES:
        return  # it had three, even if the backup is from an earlier time
    if session.states[fleet.first].cluster.is_configured:
        return
    with access.api(fleet) as server:
        cluster = _find_cluster(server)
        if cluster is None or not 0 < len(cluster.machines) < CONTROL_PLANES:
            return
        if any(_answers(session, name) for name in fleet.machines if name != fleet.first):
            return
        server.call(admin.delete_cluster, CLUSTER)
    progress.warn("warning: Kubernetes has lost its only control plane, and starts again empty")


def _find_cluster(server: Client) -> admin.ListedCluster | None:
    clusters = server.call(admin.list_clusters)
    return next((cluster for cluster in clusters if cluster.name == CLUSTER), None)


def _answers(session: Session, name: str) -> bool:
    try:
        session.connect(name)
    except UserError:  # somebody else may have its address by now
        return False
    return True
