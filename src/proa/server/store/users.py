"""The people who use the dashboard, their sessions and their login links."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import asdict, dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import stamp
from proa.server.store import tables
from proa.server.store.tables import account, login_link, session


class Role(StrEnum):
    """What a user may do. Each role includes the ones before it."""

    VIEW = "view"
    OPERATE = "operate"
    ADMINISTER = "administer"


class Login(StrEnum):
    """How a user logs in. With `oidc-claim`, the provider also decides the role."""

    PASSWORD = "password"  # noqa: S105
    OIDC = "oidc"
    OIDC_CLAIM = "oidc-claim"
    LINK = "link"


@dataclass(frozen=True)
class Account:
    """A user of the dashboard."""

    name: str
    role: Role
    login: Login
    created_at: str
    last_login_at: str = ""
    password: str = field(default="", repr=False)
    """Its hash, or ""."""
    subject: str = ""
    """The ID of the user at an OpenID provider, or ""."""


@dataclass(frozen=True)
class Session:
    """A browser that is logged in."""

    hash: str
    """The hash of its cookie."""
    name: str
    """The name of its user."""
    created_at: str
    expires_at: str
    browser: str


@dataclass(frozen=True)
class StoredLink:
    """A login link that has not been used."""

    hash: str
    name: str
    """The user, or "" if the link creates the first administrator."""
    expires_at: str
    sets_password: bool


def get(db: Connection, name: str) -> Account | None:
    """Return an account, or None."""
    row = db.execute(account.select().where(account.c.name == name)).first()
    return _account(row) if row else None


def with_subject(db: Connection, subject: str) -> Account | None:
    """Return the account of a provider's user, or None."""
    row = db.execute(account.select().where(account.c.subject == subject)).first()
    return _account(row) if row else None


def listed(db: Connection) -> list[Account]:
    """Return all accounts, by name."""
    return list(map(_account, db.execute(account.select().order_by(account.c.name))))


def save(db: Connection, new: Account) -> None:
    """Add or change an account."""
    tables.save(db, account, **asdict(new))


def remove(db: Connection, name: str) -> None:
    """Delete an account with its sessions and its link."""
    db.execute(account.delete().where(account.c.name == name))
    delete_links(db, name)


def logged_in(db: Connection, hashes: Collection[str], now: datetime) -> tuple[Account, str] | None:
    """Return the account and the hash of one of these sessions, unless all have ended."""
    query = sa.select(account, session.c.hash).select_from(account.join(session))
    query = query.where(session.c.hash.in_(hashes), session.c.expires_at > stamp(now))
    row = db.execute(query).first()
    return (_account(row), row.hash) if row else None


def sessions(db: Connection, name: str, now: datetime) -> list[Session]:
    """Return the sessions of a user, the newest first."""
    query = session.select().where(session.c.name == name, session.c.expires_at > stamp(now))
    return [Session(*row) for row in db.execute(query.order_by(session.c.created_at.desc()))]


def save_session(db: Connection, new: Session) -> None:
    """Add a session, and delete those that have expired."""
    db.execute(session.delete().where(session.c.expires_at <= new.created_at))
    tables.save(db, session, **asdict(new))


def end_sessions(db: Connection, name: str, hashes: Collection[str] | None = None) -> int:
    """Delete some or all sessions of a user, and return how many."""
    query = session.delete().where(session.c.name == name)
    return db.execute(query if hashes is None else query.where(session.c.hash.in_(hashes))).rowcount


def link(db: Connection, hashed: str, now: datetime) -> StoredLink | None:
    """Return a link that has not expired, or None."""
    query = login_link.select().where(login_link.c.expires_at > stamp(now))
    row = db.execute(query.where(login_link.c.hash == hashed)).first()
    return (
        StoredLink(
            hash=row.hash,
            name=row.name,
            expires_at=row.expires_at,
            sets_password=bool(row.sets_password),
        )
        if row
        else None
    )


def save_link(db: Connection, new: StoredLink, now: datetime) -> None:
    """Add a link, and delete those that have expired."""
    db.execute(login_link.delete().where(login_link.c.expires_at <= stamp(now)))
    tables.save(db, login_link, **asdict(new))


def delete_links(db: Connection, name: str) -> None:
    """Delete the links of a user."""
    db.execute(login_link.delete().where(login_link.c.name == name))


def _account(row: Any) -> Account:
    fields = {name: getattr(row, name) for name in account.c.keys()}  # noqa: SIM118
    fields.update(role=Role(row.role), login=Login(row.login))
    return Account(**fields)
