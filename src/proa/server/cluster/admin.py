"""Operations on clusters and their join tokens."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, replace
from datetime import timedelta

from sqlalchemy import Connection

from proa.server.cluster import authority
from proa.server.context import RequestContext
from proa.server.model import stamp
from proa.server.store import clusters, settings
from proa.server.store.clusters import Cluster, ClusterMachine, JoinToken
from proa.wire import join
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

_WEEK = 7 * 86400


@dataclass(frozen=True)
class Invitation:
    """A new join token."""

    cluster: str
    token: str
    """Its ID."""
    expires_at: str
    join: str
    """The URL that machines join with. It contains the secret."""

    def cloud_config(self, kubernetes: str = "") -> str:
        """Return the document with which a machine joins, and runs this version of Kubernetes."""
        lines = ["#cloud-config", "proa:", "  cluster:", f"    join: {self.join}"]
        if kubernetes:
            lines += ["  kubernetes:", f'    version: "{kubernetes}"']
        return "\n".join(lines)


@dataclass(frozen=True)
class ListedJoinToken:
    """A join token without its secret."""

    id: str
    cluster: str
    uses_left: int | None
    expires_at: str
    revoked: bool


@dataclass(frozen=True)
class ListedCluster:
    """A cluster with its machines and tokens."""

    name: str
    size: int
    machines: list[ClusterMachine]
    tokens: list[ListedJoinToken]
    authority: str = ""
    """The certificate of its authority, in PEM format. An earlier cluster had another one."""


def create_cluster(
    context: RequestContext,
    name: str,
    size: int = 3,
    *,
    valid_seconds: int = _WEEK,
    uses: int | None = None,
    url: str | None = None,
) -> Invitation:
    """Create a cluster whose first `size` machines become its members, and a join token."""
    if not join.NAME.fullmatch(name):
        hint = "Use letters, digits and dashes."
        raise UserError(f"{name!r} is not a valid cluster name", hint=hint)
    if size == 2:
        raise UserError(
            "two members are less reliable than one: if either fails, the cluster stops",
            hint="Use --size 1, and add machines later. With --size 3, any one may fail.",
        )
    if not 1 <= size <= 9:
        raise UserError(
            f"a cluster cannot have {size} members",
            hint="Use --size 3, or 5 if two may fail. Any number of other machines can join.",
        )
    with context.store.write() as db:
        if any(cluster.name == name for cluster in clusters.clusters(db)):
            raise UserError(
                f"there is already a cluster {name}",
                hint=f"Choose another name, or run `proa cluster token {name}`.",
                kind=ErrorKind.EXISTS,
            )
        clusters.save_cluster(
            db, Cluster(name, size, authority.create(name, context.now)), context.now
        )
        context.log(db, "cluster", name, "created")
        return _invite(db, context, name, valid_seconds, uses, url)


def invite(
    context: RequestContext,
    cluster: str,
    *,
    valid_seconds: int = _WEEK,
    uses: int | None = None,
    url: str | None = None,
) -> Invitation:
    """Create another join token for a cluster."""
    with context.store.write() as db:
        _check_exists(db, cluster)
        return _invite(db, context, cluster, valid_seconds, uses, url)


def revoke_join_token(context: RequestContext, token: str) -> ListedJoinToken:
    """Revoke a join token. Machines that have joined with it are not affected."""
    with context.store.write() as db:
        for stored in clusters.tokens(db):
            if stored.id == token:
                clusters.save_token(db, replace(stored, revoked=True))
                context.log(db, "cluster", stored.cluster, f"join token {stored.id} was revoked")
                return _listed(replace(stored, revoked=True))
    hint = "`proa cluster list` shows all tokens."
    raise UserError(
        f"there is no join token {printable(token)}", hint=hint, kind=ErrorKind.NOT_FOUND
    )


def expel(context: RequestContext, cluster: str, machine: str) -> None:
    """Stop renewing a machine's certificate. It expires within seven days."""
    with context.store.write() as db:
        _check_exists(db, cluster)
        for stored in clusters.machines(db, cluster):
            if stored.name == machine:
                clusters.save_machine(db, replace(stored, expelled=True))
                context.log(db, "cluster", cluster, f"{machine} was expelled")
                return
    raise UserError(
        f"there is no machine {printable(machine)} in cluster {cluster}",
        hint="`proa cluster list` shows all machines.",
        kind=ErrorKind.NOT_FOUND,
    )


def delete_cluster(context: RequestContext, cluster: str) -> None:
    """Delete a cluster. Its machines keep working until their certificates expire."""
    with context.store.write() as db:
        _check_exists(db, cluster)
        clusters.delete_cluster(db, cluster)
        context.log(db, "cluster", cluster, "deleted")


def list_clusters(context: RequestContext) -> list[ListedCluster]:
    """List all clusters."""
    with context.store.read() as db:
        tokens = [_listed(token) for token in clusters.tokens(db)]
        return [
            ListedCluster(
                name=cluster.name,
                size=cluster.size,
                machines=clusters.machines(db, cluster.name),
                tokens=[token for token in tokens if token.cluster == cluster.name],
                authority=cluster.authority.certificate,
            )
            for cluster in clusters.clusters(db)
        ]


def _listed(token: JoinToken) -> ListedJoinToken:
    return ListedJoinToken(
        id=token.id,
        cluster=token.cluster,
        uses_left=token.uses_left,
        expires_at=token.expires_at,
        revoked=token.revoked,
    )


def _check_exists(db: Connection, name: str) -> None:
    names = [cluster.name for cluster in clusters.clusters(db)]
    if name not in names:
        raise UserError(
            f"there is no cluster {printable(name)}",
            hint=f"Clusters: {', '.join(names) or 'none'}.",
            kind=ErrorKind.NOT_FOUND,
        )


def _invite(
    db: Connection,
    context: RequestContext,
    name: str,
    seconds: int,
    uses: int | None,
    url: str | None,
) -> Invitation:
    if not (0 <= seconds <= 10**11 and 0 <= (uses or 0) <= 10**9):
        raise UserError(
            "the lifetime or the uses of the token are out of range", kind=ErrorKind.USAGE
        )
    base = url or settings.get(db, settings.URL)
    if base is None:
        raise UserError(
            "the URL at which machines reach the update server is unknown",
            hint="Pass it with --url, or start `proa serve` with --public-url.",
        )
    secret = secrets.token_urlsafe(16)
    ends = stamp(context.now + timedelta(seconds=seconds))
    token = JoinToken(
        id=secrets.token_hex(4),
        cluster=name,
        secret=secret,
        uses_left=uses,
        expires_at=ends,
        created_at=stamp(context.now),
    )
    clusters.save_token(db, token)
    context.log(db, "cluster", name, f"join token {token.id} was created")
    return Invitation(
        cluster=name,
        token=token.id,
        expires_at=ends,
        join=f"{base.rstrip('/')}/join/{token.id}#{secret}",
    )
