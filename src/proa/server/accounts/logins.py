"""Log people in and out: with a password or a link."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta

from sqlalchemy import Connection

from proa.server.accounts import passwords, rate_limits, tokens, users
from proa.server.accounts.tokens import Denied, Scope, hash_secret
from proa.server.context import RequestContext
from proa.server.model import stamp
from proa.server.store import users as stored
from proa.server.store.users import Account, Login, Role, Session, StoredLink

LIFETIME = timedelta(days=14)
# The provider is asked only at a login, so its decisions must not last long.
OIDC_LIFETIME = timedelta(hours=12)
MAX_SESSIONS = 20

_SCOPES = {Role.VIEW: Scope.VIEW, Role.OPERATE: Scope.OPERATE, Role.ADMINISTER: Scope.ADMIN}


@dataclass(frozen=True)
class Visitor:
    """A user who is logged in."""

    name: str
    role: Role
    session: str = field(default="", repr=False)
    """The hash of the session's cookie."""
    has_password: bool = False

    def may(self, scope: Scope) -> bool:
        """Return whether the role allows the operations of a scope."""
        return tokens.includes(_SCOPES[self.role], scope)


@dataclass(frozen=True, repr=False)
class Granted:
    """A new session."""

    secret: str
    """The value of its cookie."""
    lifetime: timedelta
    proof: str
    """Shows later that this browser has logged in before. See ``rate_limits.is_marked``."""


def identify(context: RequestContext, cookies: Sequence[str]) -> Visitor | None:
    """Return the user of a session, or None."""
    if not cookies:
        return None
    with context.store.read() as db:
        login = stored.logged_in(db, list(map(hash_secret, cookies)), context.now)
    if login is None:
        return None
    account, session = login
    return Visitor(
        name=account.name, role=account.role, session=session, has_password=bool(account.password)
    )


def with_password(
    context: RequestContext, name: str, password: str, browser: str, proofs: Sequence[str] = ()
) -> Granted:
    """Start a session, or raise :class:`Denied` or ``rate_limits.TooManyAttempts``."""
    name = name.strip().lower()
    with context.store.read() as db:
        account = stored.get(db, name) if users.NAME.fullmatch(name) else None
    proof = next(
        (sent for sent in proofs if account and rate_limits.is_marked(account, sent)), None
    )
    limits = rate_limits.for_browser(proof) if proof else rate_limits.for_stranger(name)
    rate_limits.attempt(context, limits)
    is_right = passwords.matches(account.password if account else "", password)
    with context.store.write() as db:
        current = stored.get(db, name) if account else None  # it may have changed meanwhile
        if is_right and account and current and current.password == account.password:
            rate_limits.forgive(context, db, limits)
            return start(context, db, current, browser, "a password")
        if rate_limits.is_first_this_hour(context, db, name) and account:
            context.log(db, "login", name, "wrong password (logged at most once an hour)")
    hint = "If you have forgotten your password, ask an administrator for a login link."
    raise Denied(403, "the name or the password is wrong", hint)


def find_link(context: RequestContext, code: str) -> StoredLink | None:
    """Return a link that can be used, without using it."""
    with context.store.read() as db:
        return stored.link(db, hash_secret(code), context.now)


def with_link(
    context: RequestContext, link: StoredLink, browser: str, name: str, password: str
) -> Granted | None:
    """Use a link up and start a session. Return None if another request was faster.

    Only the first administrator chooses a ``name``.
    """
    if link.sets_password:
        passwords.check_new(password, link.name or name.strip().lower())
        password = passwords.hashed(password)
    with context.store.write() as db:
        if stored.link(db, link.hash, context.now) is None:
            return None
        stored.delete_links(db, link.name)
        account = stored.get(db, link.name)
        if account is None:
            creator = replace(context, actor="the first login link")
            account = users.create(creator, db, name, Role.ADMINISTER, Login.PASSWORD)
        if link.sets_password:
            account = _set_password(context, db, account, password)
        return start(context, db, account, browser, "a link")


def change_password(
    context: RequestContext, visitor: Visitor, old: str, new: str, browser: str
) -> Granted:
    """Change a password, and replace all sessions of its user with a new one."""
    passwords.check_new(new, visitor.name)
    rate_limits.attempt(context, rate_limits.for_browser(visitor.session))
    with context.store.read() as db:
        account = stored.get(db, visitor.name)
    if not passwords.matches(account.password if account else "", old):
        raise Denied(403, "the current password is wrong", "The password was not changed.")
    hashed = passwords.hashed(new)
    with context.store.write() as db:
        if (login := stored.logged_in(db, [visitor.session], context.now)) is None:
            raise Denied(403, "your session has ended", "Log in again.")
        return start(
            context, db, _set_password(context, db, login[0], hashed), browser, "a password"
        )


def list_sessions(context: RequestContext, visitor: Visitor) -> list[Session]:
    """Return the sessions of a user, the newest first."""
    with context.store.read() as db:
        return stored.sessions(db, visitor.name, context.now)


def end_session(context: RequestContext, visitor: Visitor, session: str) -> None:
    """End one of the visitor's own sessions."""
    with context.store.write() as db:
        if session.isalnum() and stored.end_sessions(db, visitor.name, [session]):
            text = "logged out" if session == visitor.session else "logged out another browser"
            _log(context, db, visitor.name, text)


def start(
    context: RequestContext, db: Connection, account: Account, browser: str, means: str
) -> Granted:
    """Start a session. ``means`` says how the user has logged in, for the audit log."""
    secret = secrets.token_urlsafe(32)
    now = stamp(context.now)
    lifetime = OIDC_LIFETIME if account.subject else LIFETIME
    users.save(db, replace(account, last_login_at=now))
    oldest = stored.sessions(db, account.name, context.now)[MAX_SESSIONS - 1 :]
    stored.end_sessions(db, account.name, [session.hash for session in oldest])
    ends = stamp(context.now + lifetime)
    stored.save_session(
        db,
        Session(
            hash=hash_secret(secret),
            name=account.name,
            created_at=now,
            expires_at=ends,
            browser=browser,
        ),
    )
    _log(context, db, account.name, f"logged in with {means}")
    return Granted(secret, lifetime, rate_limits.mark(account) if account.password else "")


def _set_password(
    context: RequestContext, db: Connection, account: Account, hashed: str
) -> Account:
    stored.end_sessions(db, account.name)
    stored.delete_links(db, account.name)
    _log(context, db, account.name, "chose a new password")
    return replace(account, password=hashed, login=Login.PASSWORD)


def _log(context: RequestContext, db: Connection, name: str, text: str) -> None:
    replace(context, actor=name).log(db, "login", name, text)
