"""Operations on tokens, and what each scope allows."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from enum import StrEnum

from proa.server.context import RequestContext, check_name
from proa.server.model import stamp
from proa.server.store import machines, tokens
from proa.server.store.database import Store
from proa.server.store.tokens import Token
from proa.wire import report
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

_LONGEST = 100 * 365 * 86400


class Scope(StrEnum):
    """What a token is for."""

    VIEW = "view"
    OPERATE = "operate"
    PUBLISH = "publish"
    SHIP = "ship"
    ADMIN = "admin"
    ENROL = "enrol"


_INCLUDES = {
    Scope.VIEW: {Scope.VIEW},
    Scope.OPERATE: {Scope.VIEW, Scope.OPERATE},
    Scope.PUBLISH: {Scope.VIEW, Scope.PUBLISH},
    Scope.SHIP: {Scope.VIEW, Scope.OPERATE, Scope.PUBLISH, Scope.SHIP},
    Scope.ADMIN: {Scope.VIEW, Scope.OPERATE, Scope.PUBLISH, Scope.SHIP, Scope.ADMIN},
}


@dataclass(frozen=True)
class ListedToken:
    """A token without its secret."""

    id: str
    name: str
    scope: Scope
    created_at: str
    expires_at: str | None
    uses_left: int | None
    valid: bool
    """False if it has expired, is used up, or was revoked."""
    problem: str = field(default="", kw_only=True)
    """Why it is not valid, or ""."""
    refused: int = field(default=0, kw_only=True)
    """The number of running machines that could not enrol with it."""


@dataclass(frozen=True)
class NewToken(ListedToken):
    """A token with its secret, which is shown only once."""

    token: str = field(kw_only=True)


@dataclass(frozen=True)
class Identity:
    """The name that the audit log shows for the caller."""

    name: str


class Denied(UserError):
    """A request lacks the permission. ``status`` is 401 or 403."""

    def __init__(self, status: int, message: str, hint: str) -> None:
        super().__init__(message, hint=hint, kind=ErrorKind.DENIED)
        self.status = status


def is_valid(token: Token, now: datetime) -> bool:
    """Return whether a token can be used."""
    return not _problem(token, now)


def enrolment_refusal(token: Token, now: datetime) -> str:
    """Return why a token enrols no machine, like ``token web is used up``, or ""."""
    problem = _problem(token, now)
    return f"token {token.name} {problem}" if problem else ""


def _problem(token: Token, now: datetime) -> str:
    if token.revoked:
        return "was revoked"
    if token.uses_left == 0:
        return "is used up"
    return "has expired" if token.expires_at and token.expires_at <= stamp(now) else ""


def includes(scope: Scope, needed: Scope) -> bool:
    """Return whether a scope allows what ``needed`` allows."""
    return needed in _INCLUDES.get(scope, ())


def authorize(store: Store, text: str, needed: Scope, now: datetime) -> Token:
    """Return a token that has a scope, or raise :class:`Denied`."""
    token = None
    if match := report.TOKEN.fullmatch(text):
        with store.read() as db:
            token = tokens.get(db, match[1])
    create = f"On the server, create one with `proa token create NAME --scope {needed}`."
    if not (match and token and hmac.compare_digest(token.secret, hash_secret(match[2]))):
        raise Denied(401, "the token is not valid" if text else "the request has no token", create)
    if not is_valid(token, now):
        state = "was revoked" if token.revoked else "has expired"
        raise Denied(401, f"the token {token.name} {state}", create)
    if not includes(Scope(token.scope), needed):
        message = f"this needs the scope {needed}, but the token {token.name} has {token.scope}"
        raise Denied(403, message, create)
    return token


def whoami(context: RequestContext) -> Identity:
    """Check the token, and return its name."""
    return Identity(context.actor)


def create_token(
    context: RequestContext,
    name: str,
    scope: Scope,
    valid_seconds: int | None = None,
    uses: int | None = None,
    replaces: bool = False,
) -> NewToken:
    """Create a token for the API or, with the scope `enrol`, for at most `uses` machines.

    With `replaces`, an earlier token with this name is revoked.
    """
    check_name("token", name)
    if uses is not None and (scope is not Scope.ENROL or not 0 < uses <= 10**9):
        message = "only enrolment tokens can be limited, to one or more uses"
        raise UserError(message, kind=ErrorKind.USAGE)
    if valid_seconds is not None and not 0 < valid_seconds <= _LONGEST:
        raise UserError("a token can be valid for a second to 100 years", kind=ErrorKind.USAGE)
    secret = secrets.token_urlsafe(24)
    stored = secret if scope is Scope.ENROL else hash_secret(secret)
    ends = stamp(context.now + timedelta(seconds=valid_seconds)) if valid_seconds else ""
    token = Token(
        id=secrets.token_hex(4),
        name=name,
        scope=scope.value,
        secret=stored,
        created_at=stamp(context.now),
        expires_at=ends,
        uses_left=uses,
    )
    with context.store.write() as db:
        for other in tokens.listed(db):
            if other.name != name or not is_valid(other, context.now):
                continue
            if not replaces:
                message = f"there is already a token {name}"
                hint = f"Choose another name, add --replace, or run `proa token revoke {name}`."
                raise UserError(message, hint=hint, kind=ErrorKind.EXISTS)
            tokens.save(db, replace(other, revoked=True))
            context.log(db, "token", name, "revoked")
        tokens.save(db, token)
        context.log(db, "token", name, f"created with the scope {scope}")
    return NewToken(**vars(_listed(token, context.now)), token=f"{token.id}.{secret}")


def list_tokens(context: RequestContext) -> list[ListedToken]:
    """List all tokens, the oldest first."""
    with context.store.read() as db:
        refused = machines.refused_enrolments(db)
        return [
            _listed(token, context.now, refused.get(enrolment_refusal(token, context.now), 0))
            for token in tokens.listed(db)
        ]


def revoke_token(context: RequestContext, token: str) -> ListedToken:
    """Revoke a token by its name or ID. Machines that have enrolled with it stay enrolled."""
    # After a leak, the whole token may be all that one has. Its secret must not be shown.
    shown = whole[1] if (whole := report.TOKEN.fullmatch(token)) else token
    with context.store.write() as db:
        matching = [
            match for match in tokens.listed(db) if match.id == shown or match.name == token
        ]
        if not matching:
            message = f"there is no token {printable(shown)}"
            hint = "`proa token list` lists them."
            raise UserError(message, hint=hint, kind=ErrorKind.NOT_FOUND)
        for match in matching:
            tokens.save(db, replace(match, revoked=True))
        context.log(db, "token", matching[-1].name, "revoked")
    return _listed(replace(matching[-1], revoked=True), context.now)


def _listed(token: Token, now: datetime, refused: int = 0) -> ListedToken:
    return ListedToken(
        id=token.id,
        name=token.name,
        scope=Scope(token.scope),
        created_at=token.created_at,
        expires_at=token.expires_at or None,
        uses_left=token.uses_left,
        valid=is_valid(token, now),
        problem=_problem(token, now),
        refused=refused,
    )


def hash_secret(secret: str) -> str:
    """Return what is stored of a secret. Secrets are random, so a fast hash is enough."""
    return hashlib.sha256(secret.encode()).hexdigest()
