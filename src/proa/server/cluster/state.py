"""Show clusters as their machines have last reported them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime

from proa.server.cluster import reports
from proa.server.fleet.context import Fleet
from proa.server.fleet.words import count, duration
from proa.server.store import cluster_states, clusters
from proa.server.store.cluster_states import Stored
from proa.server.store.clusters import Cluster, ClusterMachine
from proa.wire.cluster_state import GroupState as GroupState
from proa.wire.cluster_state import Summary


@dataclass(frozen=True)
class Member:
    """A machine of a cluster. `role` is `leader`, `member`, `learner` or `client`.

    `address` and `machine_id` are empty if the server has no record of the machine.
    """

    name: str
    address: str
    machine_id: str
    role: str
    healthy: bool | None


@dataclass(frozen=True)
class Instance:
    """An instance of a service. After it has failed or was removed, it is listed for an hour."""

    machine: str
    address: str
    healthy: bool


@dataclass(frozen=True)
class Service:
    """A service. It may have more `healthy` instances than are listed."""

    name: str
    healthy: int
    instances: list[Instance]


@dataclass(frozen=True)
class ClusterState:
    """A cluster. `healthy` is about its members, and is null without a current report.

    If the report is `stale`, the lists show the past. `omitted` more clients are not in `members`.
    """

    name: str
    size: int
    reported_at: str | None
    reported_by: str | None
    stale: bool
    healthy: bool | None
    summary: str
    members: list[Member]
    services: list[Service] = field(default_factory=list)
    groups: list[GroupState] = field(default_factory=list)
    omitted: int = 0


def list_states(fleet: Fleet) -> list[ClusterState]:
    """List the members, services and groups of all clusters, as they were last reported."""
    with fleet.store.read() as db:
        found = [
            (one, clusters.machines(db, one.name), cluster_states.get(db, one.name))
            for one in clusters.clusters(db)
        ]
    return [
        _reported(cluster, joined, report, fleet.now) if report else _unreported(cluster, joined)
        for cluster, joined, report in found
    ]


def _unreported(cluster: Cluster, joined: Sequence[ClusterMachine]) -> ClusterState:
    members = [
        Member(one.name, one.address, one.machine_id, "member" if one.member else "client", None)
        for one in sorted(joined, key=lambda one: not one.member)
        if not one.expelled
    ]
    summary = "No machine has reported the state of this cluster yet."
    if not cluster.formed:
        summary = f"The cluster forms when it has {count(cluster.size, 'running machine')}."
    return ClusterState(cluster.name, cluster.size, None, None, False, None, summary, members)


def _reported(
    cluster: Cluster, joined: Sequence[ClusterMachine], report: Stored, now: datetime
) -> ClusterState:
    known = {one.name: (one.address, one.machine_id) for one in joined}
    stale, (healthy, sentence) = reports.is_stale(report, now), _judge(report.summary)
    if stale:
        age = duration((now - datetime.fromisoformat(report.at)).total_seconds())
        sentence = f"No machine has reported for {age}, so the state is unknown."
    return ClusterState(
        name=cluster.name,
        size=cluster.size,
        reported_at=report.at,
        reported_by=report.reporter,
        stale=stale,
        healthy=None if stale else healthy,
        summary=sentence,
        members=[
            Member(one.name, *known.get(one.name, ("", "")), one.role, one.healthy)
            for one in report.summary.machines
        ],
        services=_services(report),
        groups=list(report.summary.groups),
        omitted=report.summary.omitted,
    )


def _judge(summary: Summary) -> tuple[bool, str]:
    """Return whether a cluster is healthy, as `proactl cluster status` decides, and a sentence."""
    members = [one for one in summary.machines if one.role != "client"]
    unhealthy = [one.name for one in members if not one.healthy]
    if not summary.quorum:
        return False, "There is no quorum: nothing can be stored until more members answer."
    if summary.alarms:
        return False, f"etcd has raised an alarm: {', '.join(summary.alarms)}."
    if unhealthy:
        verb = "is" if len(unhealthy) == 1 else "are"
        return False, f"The cluster works, but {', '.join(unhealthy)} {verb} not healthy."
    if len(members) == 1:
        return True, "The only member is healthy."
    return True, f"All {len(members)} members are healthy."


def _services(report: Stored) -> list[Service]:
    services = {
        each.name: Service(
            each.name,
            each.healthy,
            [Instance(one.machine, one.address, True) for one in each.instances],
        )
        for each in report.summary.services
    }
    for one in report.lost:
        service = services.setdefault(one.service, Service(one.service, 0, []))
        service.instances.append(Instance(one.machine, one.address, False))
    return [services[name] for name in sorted(services)]
