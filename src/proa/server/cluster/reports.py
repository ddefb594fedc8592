"""Receive the state of a cluster from its machines."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from sqlalchemy import Connection

from proa.server.cluster import authority
from proa.server.cluster.joining import JoinRefused
from proa.server.model import stamp
from proa.server.store import activity, cluster_states, clusters
from proa.server.store.cluster_states import ClusterReport, LostInstance
from proa.server.store.clusters import ClusterMachine
from proa.server.store.database import Store
from proa.wire import cluster_state
from proa.wire.cluster_state import GroupState, InvalidReport, Summary

STALE = timedelta(seconds=2.5 * cluster_state.INTERVAL_SECONDS)
# A cluster knows only healthy instances, so a failed one looks like one that was removed.
_LOST = timedelta(hours=1)
_MAX_LOST = 200


def receive(store: Store, token_id: str, body: bytes, signature: str, now: datetime) -> None:
    """Store a report for the cluster of a join token, or raise :class:`JoinRefused`."""
    try:
        report = cluster_state.load(body)
    except InvalidReport as error:
        raise JoinRefused(400, str(error)) from None
    if not authority.is_signed(report.public_key, signature, cluster_state.message(body)):
        raise JoinRefused(403, "the signature of the machine's key is wrong")
    with store.write() as db:
        sender = _sender(db, token_id, report.public_key)
        if not cluster_states.advance(db, sender.cluster, sender.name, report.number):
            raise JoinRefused(409, "this report was sent before")
        last = cluster_states.get(db, sender.cluster)
        new = _merge(last, sender.name, report.summary, now)
        cluster_states.save(db, sender.cluster, new)
        for text in _news(last.summary.groups if last else (), new.summary.groups):
            activity.add(db, "cluster", sender.cluster, text, sender.name, now)


def is_stale(report: ClusterReport, now: datetime) -> bool:
    """Return whether the next report is overdue."""
    return abs(now - datetime.fromisoformat(report.at)) > STALE


def _sender(db: Connection, token_id: str, public_key: str) -> ClusterMachine:
    # The token only names the cluster, so it may have expired.
    token = next((token for token in clusters.tokens(db) if token.id == token_id), None)
    for machine in clusters.machines(db, token.cluster) if token else ():
        if machine.public_key == public_key and not machine.expelled:
            return machine
    raise JoinRefused(403, "this machine is not in the cluster")


def _news(before: Sequence[GroupState], after: Sequence[GroupState]) -> Iterator[str]:
    """Yield the pushes and the failures of group configurations, for the activity log."""
    old_groups = {group.name: group for group in before}
    for group in after:
        old = old_groups.get(group.name)
        subject = f"version {group.version} of the configuration of group {group.name}"
        if old is None or old.version != group.version:
            old = None
            yield f"{subject} was pushed"
        if not group.ok and (old is None or old.ok):
            yield f"{subject} has failed" + (f": {group.reason}" if group.reason else "")


def _merge(
    last: ClusterReport | None, sender: str, summary: Summary, now: datetime
) -> ClusterReport:
    """Return what is known about a cluster after a report."""
    if last is None:
        return ClusterReport(stamp(now), sender, summary)
    if summary.quorum:
        return ClusterReport(
            at=stamp(now), reporter=sender, summary=summary, lost=_lost(last, summary, now)
        )
    if _is_cut_off(sender, last) and not is_stale(last, now):
        return last
    comparable = replace(summary, services=last.summary.services, groups=last.summary.groups)
    return ClusterReport(at=stamp(now), reporter=sender, summary=comparable, lost=last.lost)


def _is_cut_off(sender: str, last: ClusterReport) -> bool:
    """Return whether the other members have reported that they work without this one."""
    was_healthy = any(
        machine.name == sender and machine.healthy for machine in last.summary.machines
    )
    return last.summary.quorum and last.reporter != sender and not was_healthy


def _lost(last: ClusterReport, summary: Summary, now: datetime) -> list[LostInstance]:
    """Return the instances that were healthy recently, and are not now."""
    before = [
        LostInstance(
            service=service.name,
            machine=instance.machine,
            address=instance.address,
            since=stamp(now),
        )
        for service in last.summary.services
        for instance in service.instances
    ]
    # By machine, because a container may get another port when it restarts.
    healthy = {
        (service.name, instance.machine)
        for service in summary.services
        for instance in service.instances
    }
    complete = {
        service.name: service.healthy <= len(service.instances) for service in summary.services
    }
    has_all_services = len(summary.services) < cluster_state.MAX_SERVICES
    return [
        instance
        for instance in (*before, *last.lost)
        if (instance.service, instance.machine) not in healthy
        and complete.get(instance.service, has_all_services)
        and instance.since > stamp(now - _LOST)
    ][:_MAX_LOST]
