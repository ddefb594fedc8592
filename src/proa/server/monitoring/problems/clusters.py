"""Find the problems that clusters have reported. Their commands run on one of their machines."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from proa.server.cluster import authority, state
from proa.server.cluster.state import ClusterState
from proa.server.model import stamp
from proa.server.monitoring.issue import Issue, IssueKind, Level
from proa.server.monitoring.problems.machines import LONG_REBOOT
from proa.server.monitoring.problems.snapshot import FleetSnapshot, argument
from proa.server.store import clusters, settings
from proa.server.updates import pace
from proa.wire import words

# Machines renew their certificates every day.
_CERTIFICATE_WARNING = timedelta(days=4)
_STATUS = "proactl cluster status"


def find(snapshot: FleetSnapshot) -> Iterator[Issue]:
    """Yield the problems of all clusters."""
    is_back = _was_down(snapshot)
    for cluster in state.listed(snapshot.db, snapshot.now):
        if cluster.healthy is False or (cluster.stale and not is_back):
            text = f"Cluster {cluster.name}: {cluster.summary}"
            yield _issue(cluster, IssueKind.CLUSTER_UNHEALTHY, "health", text, _STATUS)
        if cluster.reported_at and not cluster.stale:
            yield from _services(cluster)
            yield from _configurations(cluster)
            yield from _locks(cluster, snapshot.now)
            if not is_back:
                yield from _certificates(snapshot, cluster)


def _was_down(snapshot: FleetSnapshot) -> bool:
    """Return whether machines still have time to report, after an outage of this server."""
    clock = settings.clock(snapshot.db)
    # The supervisor may not have noticed the outage yet.
    clock = pace.advanced(clock, clock.seconds, int(snapshot.now.timestamp()))
    return clock.seconds < clock.lenient_until


def _issue(cluster: ClusterState, kind: IssueKind, subject: str, text: str, command: str) -> Issue:
    return Issue(
        id=f"cluster/{cluster.name}/{subject}",
        kind=kind,
        level=Level.WARN,
        text=text,
        command=command,
        topic="clusters",
    )


def _services(cluster: ClusterState) -> Iterator[Issue]:
    rebooting = {member.name for member in cluster.members if member.rebooting}
    for service in cluster.services:
        hosts = {instance.machine for instance in service.instances}
        if not service.healthy and not hosts & rebooting:
            text = f"Service {service.name} of cluster {cluster.name} has no healthy instance."
            yield _issue(cluster, IssueKind.SERVICE_DOWN, f"service/{service.name}", text, _STATUS)


def _configurations(cluster: ClusterState) -> Iterator[Issue]:
    for group in cluster.groups:
        if not group.ok:
            cause = f" Cause: {group.reason}." if group.reason else ""
            text = (
                f"Version {group.version} of the configuration of group {group.name} in cluster "
                f"{cluster.name} has failed. {group.summary}{cause}"
            )
            command = f"proactl group status {argument(group.name)}"
            subject = f"group/{group.name}/{group.version}"
            yield _issue(cluster, IssueKind.CONFIGURATION_FAILED, subject, text, command)


def _locks(cluster: ClusterState, now: datetime) -> Iterator[Issue]:
    for member in cluster.members:
        if member.reboot_started_at and member.reboot_started_at < stamp(now - LONG_REBOOT):
            text = (
                f"{member.name} has not finished its reboot, "
                f"so other machines of cluster {cluster.name} wait."
            )
            yield _issue(
                cluster, IssueKind.LOCK_HELD, f"lock/{member.name}", text, "locksmithctl status"
            )


def _certificates(snapshot: FleetSnapshot, cluster: ClusterState) -> Iterator[Issue]:
    """Yield the running machines that have not renewed their certificates."""
    running = {member.name for member in cluster.members if member.healthy}
    limit = stamp(snapshot.now + _CERTIFICATE_WARNING - authority.LIFETIME)
    late = [
        machine
        for machine in clusters.machines(snapshot.db, cluster.name)
        if machine.name in running and not machine.expelled and machine.last_seen < limit
    ]
    if late:
        renewed = datetime.fromisoformat(min(machine.last_seen for machine in late))
        text = (
            f"The certificates of cluster {cluster.name} are not renewed on "
            f"{words.some([machine.name for machine in late])}. "
            f"The first one expires at {words.time(stamp(renewed + authority.LIFETIME))}."
        )
        yield _issue(cluster, IssueKind.CERTIFICATE_EXPIRING, "certificates", text, _STATUS)
