"""Show clusters as their machines have last reported them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from sqlalchemy import Connection

from proa.server.cluster import reports
from proa.server.context import RequestContext
from proa.server.model import Machine, Trust, stamp
from proa.server.store import cluster_states, clusters, machines
from proa.server.store.cluster_states import ClusterReport
from proa.server.store.clusters import Cluster, ClusterMachine
from proa.wire.cluster_state import GroupState as GroupState
from proa.wire.cluster_state import Summary
from proa.wire.words import count, duration

_PLANNED_DOWNTIME = timedelta(minutes=30)


@dataclass(frozen=True)
class ClusterMember:
    """A machine of a cluster."""

    name: str
    address: str
    """Empty if the server has no record of the machine."""
    machine_id: str
    """Empty if the server has no record of the machine."""
    role: str
    """`leader`, `member`, `learner` or `client`."""
    healthy: bool | None
    rebooting: bool = False
    """True for half an hour after its turn to reboot has begun. It may be down meanwhile."""
    reboot_started_at: str | None = None


@dataclass(frozen=True)
class ServiceInstance:
    """An instance of a service. After it has failed or was removed, it is listed for an hour."""

    machine: str
    address: str
    healthy: bool


@dataclass(frozen=True)
class ClusterService:
    """A service of a cluster."""

    name: str
    healthy: int
    """The number of healthy instances. Not all of them may be listed."""
    instances: list[ServiceInstance]


@dataclass(frozen=True)
class ClusterState:
    """The last reported state of a cluster."""

    name: str
    size: int
    reported_at: str | None
    reported_by: str | None
    stale: bool
    """Whether the next report is overdue, so that the lists show the past."""
    healthy: bool | None
    """Whether its members are healthy. It is null without a current report."""
    summary: str
    members: list[ClusterMember]
    services: list[ClusterService] = field(default_factory=list)
    groups: list[GroupState] = field(default_factory=list)
    omitted: int = 0
    """The number of further clients that are not in `members`."""


def list_states(context: RequestContext) -> list[ClusterState]:
    """List the members, services and groups of all clusters, as they were last reported."""
    with context.store.read() as db:
        return listed(db, context.now)


def listed(db: Connection, now: datetime) -> list[ClusterState]:
    """Return the states of all clusters."""
    states = []
    for cluster in clusters.clusters(db):
        joined = clusters.machines(db, cluster.name)
        if report := cluster_states.get(db, cluster.name):
            states.append(_reported(db, cluster, joined, report, now))
        else:
            states.append(_unreported(cluster, joined))
    return states


def _unreported(cluster: Cluster, joined: Sequence[ClusterMachine]) -> ClusterState:
    members = [
        ClusterMember(
            name=machine.name,
            address=machine.address,
            machine_id=machine.machine_id,
            role="member" if machine.member else "client",
            healthy=None,
        )
        for machine in sorted(joined, key=lambda machine: not machine.member)
        if not machine.expelled
    ]
    summary = "No machine has reported the state of this cluster yet."
    if not cluster.formed:
        summary = f"The cluster forms when it has {count(cluster.size, 'running machine')}."
    return ClusterState(
        name=cluster.name,
        size=cluster.size,
        reported_at=None,
        reported_by=None,
        stale=False,
        healthy=None,
        summary=summary,
        members=members,
    )


def _reported(
    db: Connection,
    cluster: Cluster,
    joined: Sequence[ClusterMachine],
    report: ClusterReport,
    now: datetime,
) -> ClusterState:
    registered = {machine.name: (machine.address, machine.machine_id) for machine in joined}
    started = {
        reboot.machine: stamp(datetime.fromtimestamp(reboot.since, UTC))
        for reboot in report.summary.reboots or ()
    }
    rebooting = _rebooting(db, joined, report.summary, now)
    healthy, sentence = _judge(report.summary, rebooting)
    stale = reports.is_stale(report, now)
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
            ClusterMember(
                machine.name,
                *registered.get(machine.name, ("", "")),
                role=machine.role,
                healthy=machine.healthy,
                rebooting=machine.name in rebooting,
                reboot_started_at=started.get(machine.name),
            )
            for machine in report.summary.machines
        ],
        services=_services(report),
        groups=list(report.summary.groups),
        omitted=report.summary.omitted,
    )


def _rebooting(
    db: Connection, joined: Sequence[ClusterMachine], summary: Summary, now: datetime
) -> set[str]:
    """Return the names of the machines that may be down for a planned reboot."""
    if summary.reboots is not None:
        seconds = _PLANNED_DOWNTIME.total_seconds()
        recent = (item for item in summary.reboots if abs(now.timestamp() - item.since) < seconds)
        return {reboot.machine for reboot in recent}
    down = {machine.name for machine in summary.machines if not machine.healthy}
    names = {machine.machine_id: machine.name for machine in joined if machine.name in down}
    stored = machines.get(db, names).values()
    return {names[machine.machine_id] for machine in stored if _is_updating(machine, now)}


def _is_updating(machine: Machine, now: datetime) -> bool:
    """Return whether a machine's last update check says that it starts another version."""
    if machine.trust is Trust.PENDING or machine.last_seen < stamp(now - _PLANNED_DOWNTIME):
        return False
    is_due = bool(machine.next_version) and not machine.waits_for
    return is_due or machine.is_on_trial


def _judge(summary: Summary, rebooting: Collection[str]) -> tuple[bool, str]:
    """Return whether a cluster is healthy apart from planned reboots, and a sentence."""
    # A learner does not answer until it has started, and the quorum does not depend on it.
    members = [machine for machine in summary.machines if machine.role in ("leader", "member")]
    down = [member.name for member in members if not member.healthy]
    unhealthy = [name for name in down if name not in rebooting]
    if not summary.quorum:
        return False, "There is no quorum: nothing can be stored until more members answer."
    if summary.alarms:
        return False, f"etcd has raised an alarm: {', '.join(summary.alarms)}."
    if unhealthy:
        verb = "is" if len(unhealthy) == 1 else "are"
        return False, f"The cluster works, but {', '.join(unhealthy)} {verb} not healthy."
    if down:
        verb = "reboots" if len(down) == 1 else "reboot"
        return True, f"The cluster works while {', '.join(down)} {verb} as planned."
    if len(members) == 1:
        return True, "The only member is healthy."
    return True, f"All {len(members)} members are healthy."


def _services(report: ClusterReport) -> list[ClusterService]:
    services = {
        reported.name: ClusterService(
            reported.name,
            reported.healthy,
            [
                ServiceInstance(instance.machine, instance.address, True)
                for instance in reported.instances
            ],
        )
        for reported in report.summary.services
    }
    for instance in report.lost:
        service = services.setdefault(instance.service, ClusterService(instance.service, 0, []))
        service.instances.append(ServiceInstance(instance.machine, instance.address, False))
    return [services[name] for name in sorted(services)]
