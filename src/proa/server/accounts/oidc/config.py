"""The settings of OpenID Connect, and what a provider's claims mean. These functions are pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from proa.server.store.users import Role

Claims = Mapping[str, Any]


@dataclass(frozen=True)
class OidcConfig:
    """The settings of OpenID Connect."""

    issuer: str
    client_id: str
    secret: str = field(default="", repr=False)
    """Empty for a public client."""
    claim: str = "groups"
    """The claim that has a user's groups."""
    roles: Mapping[str, Role] = field(default_factory=dict)
    """The role for each value of that claim."""
    scopes: Sequence[str] = ()

    @property
    def host(self) -> str:
        return urlsplit(self.issuer).hostname or ""


@dataclass(frozen=True)
class Person:
    """A user of the provider."""

    subject: str
    """The only field that is unique."""
    email: str
    """A verified address, or ""."""
    nickname: str
    role: Role | None
    has_too_many_groups: bool = False
    """The provider has left out the groups, so the role is unknown."""
    is_incomplete: bool = False
    """The userinfo endpoint has failed, and may know an address or a role."""


def person(config: OidcConfig, sources: Sequence[Claims]) -> Person:
    """Return who the claims describe. The first source is the ID token."""
    subject = sources[0]["sub"]
    email = next(filter(None, map(verified_email, sources)), "")
    names = (source.get(key) for key in ("preferred_username", "email") for source in sources)
    nickname = next((name for name in names if name and isinstance(name, str)), subject)
    held = {config.roles.get(value) for source in sources for value in values(source, config.claim)}
    role = next((role for role in reversed(Role) if role in held), None)
    has_values = any(values(source, config.claim) for source in sources)
    return Person(
        subject=f"{config.issuer} {subject!a}",
        email=email,
        nickname=nickname,
        role=role,
        has_too_many_groups=bool(config.roles)
        and not has_values
        and _omits(sources[0], config.claim),
    )


def _omits(claims: Claims, name: str) -> bool:
    """Return whether a token only refers to a claim, as Microsoft Entra's do above 200 groups."""
    elsewhere = claims.get("_claim_names")
    if isinstance(elsewhere, Mapping) and name in elsewhere:
        return True
    return name == "groups" and claims.get("hasgroups") in (True, "true")


def verified_email(claims: Claims) -> str:
    """Return the address in lower case if the provider has verified it, else ""."""
    email = claims.get("email")
    # Microsoft Entra has no email_verified, but an optional claim with a similar meaning.
    verified = claims.get("email_verified", claims.get("xms_edov"))
    # Some letters outside ASCII become ASCII in lower case.
    is_plain = isinstance(email, str) and email.isascii() and "@" in email
    return str(email).lower() if is_plain and (verified is True or verified == "true") else ""


def values(claims: Claims, name: str) -> list[str]:
    """Return the strings in a claim. A name like ``realm_access.roles`` selects a nested one."""
    claim: Any = claims
    for key in [name] if name in claims else name.split("."):
        claim = claim.get(key) if isinstance(claim, Mapping) else None
    items = claim if isinstance(claim, list) else [claim]
    return [item for item in items if isinstance(item, str)]


def is_protected(url: str) -> bool:
    """Return whether a URL uses HTTPS, or stays on this host."""
    try:
        parts = urlsplit(url)
        if parts.scheme == "https":
            return bool(parts.hostname)
        host = parts.hostname or ""
        is_local = host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
    return parts.scheme == "http" and is_local
