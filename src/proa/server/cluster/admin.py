"""Create clusters and join tokens, and list them. Safe to use while the server runs."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path

from proa.server.admin import UNKNOWN_EXIT
from proa.server.cluster import authority, registry
from proa.server.cluster.registry import Cluster, Machine, Token
from proa.server.store import URL, Store, stamp
from proa.wire import join
from proa.wire.errors import UserError

EXISTS_EXIT = 13


@dataclass(frozen=True)
class Invitation:
    """A token with the URL that machines join with."""

    token: Token
    url: str


@dataclass(frozen=True)
class Report:
    """A cluster with its machines and tokens."""

    cluster: Cluster
    machines: Sequence[Machine]
    tokens: Sequence[Token]


def create(
    database: Path,
    name: str,
    size: int,
    now: datetime,
    *,
    valid: timedelta,
    uses: int | None = None,
    url: str | None = None,
) -> Invitation:
    """Create a cluster whose first ``size`` machines become its members, and a join token."""
    if not join.NAME.fullmatch(name):
        raise UserError(
            f"{name!r} is not a valid cluster name", hint="Use letters, digits and dashes."
        )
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
    with _open(database) as store, store.transaction():
        if any(cluster.name == name for cluster in registry.clusters(store)):
            raise UserError(
                f"there is already a cluster {name}",
                hint=f"Choose another name, or run `proa cluster token {name}`.",
                code=EXISTS_EXIT,
            )
        registry.save_cluster(store, Cluster(name, size, authority.create(name, now)), now)
        return _invite(store, name, now, valid, uses, url)


def invite(
    database: Path,
    name: str,
    now: datetime,
    *,
    valid: timedelta,
    uses: int | None = None,
    url: str | None = None,
) -> Invitation:
    """Create another join token for a cluster."""
    with _open(database) as store, store.transaction():
        _check_exists(store, name)
        return _invite(store, name, now, valid, uses, url)


def revoke(database: Path, token_id: str) -> Token:
    """Revoke a join token. Machines that have joined with it are not affected."""
    with _open(database) as store, store.transaction():
        for token in registry.tokens(store):
            if token.id == token_id:
                revoked = replace(token, revoked=True)
                registry.save_token(store, revoked)
                return revoked
    raise UserError(
        f"there is no join token {token_id}",
        hint="`proa cluster list` shows all tokens.",
        code=UNKNOWN_EXIT,
    )


def expel(database: Path, cluster: str, name: str) -> None:
    """Renew the certificate of a machine no more. It expires within seven days."""
    with _open(database) as store, store.transaction():
        _check_exists(store, cluster)
        for machine in registry.machines(store, cluster):
            if machine.name == name:
                registry.save_machine(store, replace(machine, expelled=True))
                return
    raise UserError(
        f"there is no machine {name} in cluster {cluster}",
        hint="`proa cluster list` shows all machines.",
        code=UNKNOWN_EXIT,
    )


def delete(database: Path, name: str) -> None:
    """Delete a cluster. Its machines keep working until their certificates expire."""
    with _open(database) as store, store.transaction():
        _check_exists(store, name)
        registry.delete_cluster(store, name)


def reports(database: Path) -> list[Report]:
    """Return all clusters."""
    with contextlib.closing(Store(database, reading=True)) as store:
        tokens = registry.tokens(store)
        return [
            Report(
                cluster,
                registry.machines(store, cluster.name),
                [token for token in tokens if token.cluster == cluster.name],
            )
            for cluster in registry.clusters(store)
        ]


@contextlib.contextmanager
def _open(database: Path) -> Iterator[Store]:
    with contextlib.closing(Store(database)) as store:
        yield store


def _check_exists(store: Store, name: str) -> None:
    names = [cluster.name for cluster in registry.clusters(store)]
    if name not in names:
        raise UserError(
            f"there is no cluster {name}",
            hint=f"Clusters: {', '.join(names) or 'none'}.",
            code=UNKNOWN_EXIT,
        )


def _invite(
    store: Store, name: str, now: datetime, valid: timedelta, uses: int | None, url: str | None
) -> Invitation:
    base = url or store.setting(URL)
    if base is None:
        raise UserError(
            "the URL at which machines reach the update server is unknown",
            hint="Pass it with --url, or start `proa serve` with --public-url.",
        )
    secret = secrets.token_urlsafe(16)
    token = Token(secrets.token_hex(4), name, secret, uses, stamp(now + valid))
    registry.save_token(store, token)
    return Invitation(token, f"{base.rstrip('/')}/join/{token.id}#{secret}")
