"""Tokens for the API, and for enrolling machines."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from sqlalchemy import Connection

from proa.server.store import tables
from proa.server.store.tables import token


@dataclass(frozen=True)
class Token:
    """``secret`` is only a hash, unless the token enrols machines: they sign with the secret.

    Without a limit, ``expires_at`` is "" and ``uses_left`` is None.
    """

    id: str
    name: str
    scope: str
    secret: str = field(repr=False)
    created_at: str
    expires_at: str
    uses_left: int | None
    revoked: bool = False


def get(db: Connection, token_id: str) -> Token | None:
    """Return a token, or None."""
    row = db.execute(token.select().where(token.c.id == token_id)).first()
    return _token(row) if row else None


def listed(db: Connection) -> list[Token]:
    """Return all tokens, the oldest first."""
    return list(map(_token, db.execute(token.select().order_by(token.c.created_at, token.c.name))))


def save(db: Connection, new: Token) -> None:
    """Add or change a token."""
    tables.save(db, token, **asdict(new))


def _token(row: Any) -> Token:
    return Token(**row._asdict() | {"revoked": bool(row.revoked)})
