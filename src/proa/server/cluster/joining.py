"""Let machines join a cluster, and renew their certificates."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from sqlalchemy import Connection

from proa.server.cluster import authority
from proa.server.model import stamp
from proa.server.store import clusters
from proa.server.store.clusters import Cluster, ClusterMachine, JoinToken
from proa.server.store.database import Store
from proa.wire import join
from proa.wire.join import Answer, JoinError, Request

# While the cluster is being formed, machines ask every few seconds. One that stops asking is gone.
PRESENT = timedelta(seconds=30)


class JoinRefused(Exception):
    """The machine may not join. ``status`` is the HTTP status that tells it why."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


def answer(
    store: Store, token_id: str, body: bytes, headers: Mapping[str, str], now: datetime
) -> tuple[bytes, str]:
    """Return the answer to a machine's request and its signature, or raise :class:`JoinRefused`."""
    signature = headers.get(join.SIGNATURE, "")
    with store.write() as db:
        token = next((token for token in clusters.tokens(db) if token.id == token_id), None)
        if token is None:
            raise JoinRefused(404, "unknown join token")
        if not join.is_signed(signature, token.secret, body):
            raise JoinRefused(403, "the part of the join URL after # is wrong")
        try:
            request = join.load_request(body)
        except JoinError as error:
            raise JoinRefused(400, str(error)) from None
        if not authority.is_signed(request.public_key, headers.get(join.KEY_SIGNATURE, ""), body):
            raise JoinRefused(400, "the signature of the machine's key is wrong")
        # The refusal is raised afterwards, so that the owner learns about it.
        refusal = _refusal(db, token, request, now)
        content = b"" if refusal else join.dump(_join(db, token, request, now))
    if refusal:
        raise refusal
    return content, join.sign(token.secret, signature.encode(), content)


def _join(db: Connection, token: JoinToken, request: Request, now: datetime) -> Answer:
    (cluster,) = (cluster for cluster in clusters.clusters(db) if cluster.name == token.cluster)
    machine = _register(db, cluster, token, request, now)
    members, missing = _members(db, cluster, request, now)
    certificate = authority.issue(
        cluster.authority, request.public_key, machine.name, machine.address, now
    )
    return Answer(
        cluster=cluster.name,
        name=machine.name,
        address=machine.address,
        size=cluster.size,
        missing=missing,
        certificate=certificate,
        authority=cluster.authority.certificate,
        members={member.name: member.address for member in members},
    )


def _register(
    db: Connection, cluster: Cluster, token: JoinToken, request: Request, now: datetime
) -> ClusterMachine:
    """Return the machine with this key, with its current address. Add it if it is new."""
    registered = clusters.machines(db, cluster.name)
    machine = next((other for other in registered if other.public_key == request.public_key), None)
    if machine is None:
        if token.uses_left is not None:
            clusters.save_token(db, replace(token, uses_left=token.uses_left - 1))
        machine = _new_machine(cluster, request, registered, now)
    elif machine.expelled:
        raise JoinRefused(423, "this machine was expelled")
    elif request.number <= machine.requests:
        raise JoinRefused(400, "this request was sent before")
    machine = replace(
        machine, address=request.address, requests=request.number, last_seen=stamp(now)
    )
    clusters.save_machine(db, machine)
    return machine


def _members(
    db: Connection, cluster: Cluster, request: Request, now: datetime
) -> tuple[Sequence[ClusterMachine], int]:
    """Return the members of the cluster, or how many machines are missing to form it."""
    machines = clusters.machines(db, cluster.name)
    if request.members and not cluster.formed:  # this database is older than the cluster
        cluster = replace(cluster, formed=True)
        clusters.save_cluster(db, cluster, now)
    if cluster.formed:
        if request.members:
            machines = [
                replace(machine, member=machine.name in request.members) for machine in machines
            ]
            for machine in machines:
                clusters.save_machine(db, machine)
        members = [machine for machine in machines if machine.member]
        return members, 0 if members else 1
    present = [machine for machine in machines if machine.last_seen >= stamp(now - PRESENT)]
    if len(present) < cluster.size:
        return (), cluster.size - len(present)
    members = [replace(machine, member=True) for machine in present[: cluster.size]]
    for machine in members:
        clusters.save_machine(db, machine)
    clusters.save_cluster(db, replace(cluster, formed=True), now)
    return members, 0


def _refusal(
    db: Connection, token: JoinToken, request: Request, now: datetime
) -> JoinRefused | None:
    """Return why a token does not let a new machine join, and record that it was refused."""
    reason = token.refusal(now)
    if not reason:
        return None
    if any(
        machine.public_key == request.public_key for machine in clusters.machines(db, token.cluster)
    ):
        return None  # it only renews its certificate
    clusters.save_token(db, replace(token, refused_at=stamp(now)))
    is_gone = token.revoked or token.expires_at < stamp(now)
    return JoinRefused(410 if is_gone else 409, f"the join token {reason}")


def _new_machine(
    cluster: Cluster, request: Request, registered: Sequence[ClusterMachine], now: datetime
) -> ClusterMachine:
    name = request.name
    if any(other.name == name for other in registered):
        name = f"{name[:50]}-{hashlib.sha256(request.public_key.encode()).hexdigest()[:6]}"
    return ClusterMachine(
        cluster=cluster.name,
        name=name,
        machine_id=request.machine_id,
        address=request.address,
        public_key=request.public_key,
        member=False,
        requests=request.number,
        joined_at=stamp(now),
        last_seen=stamp(now),
    )
