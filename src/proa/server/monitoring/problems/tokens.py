"""Find the tokens that expire, and the machines whose tokens were refused."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta

from proa.server.accounts.tokens import is_valid
from proa.server.model import stamp
from proa.server.monitoring.issue import Issue, IssueKind, Level
from proa.server.monitoring.problems.snapshot import FleetSnapshot
from proa.server.store import clusters, machines, tokens
from proa.server.store.clusters import Cluster, JoinToken
from proa.wire import words
from proa.wire.words import count

_WARNING = timedelta(days=14)
# Tokens with at most these lifetimes are meant to expire. A join token has a week by default.
_TEMPORARY = timedelta(days=1)
_TEMPORARY_JOIN = timedelta(days=7)
_RECENT_REFUSAL = timedelta(hours=1)


def find(snapshot: FleetSnapshot) -> Iterator[Issue]:
    """Yield the problems of tokens for the API, for enrolling machines, and for clusters."""
    yield from _tokens(snapshot)
    yield from _refused_enrolments(snapshot)
    if join_tokens := clusters.tokens(snapshot.db):
        for cluster in clusters.clusters(snapshot.db):
            own = [token for token in join_tokens if token.cluster == cluster.name]
            yield from _join_token(cluster, own, snapshot.now)
            yield from _refused_joins(cluster, own, snapshot.now)


def _lifetime(created_at: str, expires_at: str) -> timedelta:
    return datetime.fromisoformat(expires_at) - datetime.fromisoformat(created_at)


def _expiry(expires_at: str, lifetime: timedelta, now: datetime) -> tuple[IssueKind, str] | None:
    """Return the kind and the predicate of a token's problem, if its end is near."""
    left = datetime.fromisoformat(expires_at) - now
    if left <= timedelta():
        return IssueKind.TOKEN_EXPIRED, "has expired"
    if left < min(_WARNING, lifetime / 4):
        return IssueKind.TOKEN_EXPIRING, f"expires in {words.duration(left.total_seconds())}"
    return None


def _tokens(snapshot: FleetSnapshot) -> Iterator[Issue]:
    # A name can be used again after its token has expired. The newest token replaces the others.
    stored = tokens.listed(snapshot.db)
    newest = {token.name: token for token in stored}
    newest |= {token.name: token for token in stored if is_valid(token, snapshot.now)}
    for token in newest.values():
        if token.revoked or token.uses_left == 0 or not token.expires_at:
            continue
        lifetime = _lifetime(token.created_at, token.expires_at)
        expiry = _expiry(token.expires_at, lifetime, snapshot.now)
        if expiry is None or lifetime <= _TEMPORARY:
            continue
        kind, predicate = expiry
        create = f"proa token create NAME --scope {token.scope} --valid {lifetime.days}d"
        yield Issue(
            id=f"token/{token.name}",
            kind=kind,
            level=Level.WARN,
            text=f"The {token.scope} token {token.name} {predicate}. "
            "Replace it if it is still needed, and then revoke it.",
            command=f"{create} && proa token revoke {token.id}",
            topic="activity",
        )


def _refused_enrolments(snapshot: FleetSnapshot) -> Iterator[Issue]:
    for reason, number in machines.refused_enrolments(snapshot.db).items():
        yield Issue(
            id=f"enrolment/{reason.replace(' ', '-')}",
            kind=IssueKind.ENROLMENT_REFUSED,
            level=Level.WARN,
            text=f"{count(number)} could not enrol: {reason}.",
            command="proa token create NAME --scope enrol",
            topic="machines",
            filters={"show": "pending"},
            machines=number,
        )


def _join_token(cluster: Cluster, own: list[JoinToken], now: datetime) -> Iterator[Issue]:
    """Yield the end of a cluster's last join token, if machines still depend on it."""
    usable = [token for token in own if not token.revoked and token.uses_left != 0]
    if not usable:
        return
    token = max(usable, key=lambda token: token.expires_at)
    if token.created_at:
        lifetime = _lifetime(token.created_at, token.expires_at)
        is_temporary = lifetime <= _TEMPORARY_JOIN
    else:  # servers up to 0.2.0 did not store it
        lifetime = _WARNING
        is_temporary = token.expires_at < stamp(now)
    expiry = _expiry(token.expires_at, lifetime, now)
    if expiry is None or (cluster.formed and is_temporary):
        return
    kind, predicate = expiry
    yield Issue(
        id=f"join-token/{cluster.name}",
        kind=kind,
        level=Level.WARN,
        text=f"The join token {token.id} of cluster {cluster.name} {predicate}. "
        "Replace it if more machines will join, or revoke it.",
        command=f"proa cluster token {cluster.name}",
        topic="clusters",
    )


def _refused_joins(cluster: Cluster, own: list[JoinToken], now: datetime) -> Iterator[Issue]:
    for token in own:
        if token.refused_at > stamp(now - _RECENT_REFUSAL):
            yield Issue(
                id=f"join/{cluster.name}/{token.id}",
                kind=IssueKind.JOIN_REFUSED,
                level=Level.WARN,
                text=f"A machine cannot join cluster {cluster.name}: "
                f"the join token {token.id} {token.refusal(now)}.",
                command=f"proa cluster token {cluster.name}",
                topic="clusters",
            )
