"""The options of ``proa serve`` that say how people log in."""

from __future__ import annotations

import argparse
import os
import re
from pathlib import Path

from proa.server.accounts.oidc.config import OidcConfig, is_protected
from proa.server.accounts.users import Role
from proa.wire.errors import ErrorKind, UserError


def add(parser: argparse.ArgumentParser) -> None:
    """Add the options."""
    option = parser.add_argument_group("logins").add_argument
    option(
        "--dashboard-url",
        type=_url,
        metavar="URL",
        help="the URL that people open (default: --public-url, or the address of --listen)",
    )
    option("--oidc-issuer", type=_url, metavar="URL", help="let people log in at this provider")
    option(
        "--oidc-client-id",
        metavar="ID",
        help="the client's ID there; its redirect URI is the dashboard's URL + /oidc-callback",
    )
    option(
        "--oidc-secret-file",
        type=Path,
        metavar="FILE",
        help="read the client's secret from FILE (default: $PROA_OIDC_SECRET)",
    )
    option(
        "--oidc-role",
        type=_mapping,
        action="append",
        metavar="GROUP=ROLE",
        help="give a role to all members of a group; can be repeated (default: nobody has a role)",
    )
    option("--oidc-claim", metavar="NAME", help="the claim with the groups (default: groups)")
    option(
        "--oidc-scope",
        action="append",
        metavar="SCOPE",
        help="ask for this scope besides openid, email and profile; can be repeated",
    )


def oidc(args: argparse.Namespace) -> OidcConfig | None:
    """Return the settings of OpenID Connect, or None if it is not used."""
    if not any(value for name, value in vars(args).items() if name.startswith("oidc_")):
        return None
    if not (args.oidc_issuer and args.oidc_client_id):
        raise UserError(
            "OpenID Connect needs both --oidc-issuer and --oidc-client-id", kind=ErrorKind.USAGE
        )
    if not is_protected(args.oidc_issuer):
        raise UserError("--oidc-issuer must start with https://", kind=ErrorKind.USAGE)
    return OidcConfig(
        issuer=args.oidc_issuer,
        client_id=args.oidc_client_id,
        secret=_secret(args.oidc_secret_file),
        claim=args.oidc_claim or OidcConfig.claim,
        roles=dict(args.oidc_role or ()),
        scopes=args.oidc_scope or (),
    )


def _secret(file: Path | None) -> str:
    if file is None:
        return os.environ.get("PROA_OIDC_SECRET", "").strip()
    try:
        secret = file.read_text(errors="replace").strip()
    except OSError as error:
        raise UserError(
            f"cannot read --oidc-secret-file {file}: {error.strerror}", kind=ErrorKind.USAGE
        ) from None
    if not secret:
        hint = "Put the client's secret into it. For a public client, leave the option out."
        raise UserError(f"--oidc-secret-file {file} is empty", hint=hint, kind=ErrorKind.USAGE)
    return secret


def _url(text: str) -> str:
    if not re.fullmatch(r"https?://[^\s/?#@]+(/[^\s?#]*)?", text):
        raise argparse.ArgumentTypeError("write it like https://example.org or https://host/path")
    return text


def _mapping(text: str) -> tuple[str, Role]:
    group, _, role = text.rpartition("=")  # the names of LDAP groups contain "="
    if not group or role not in list(Role):
        raise argparse.ArgumentTypeError(f"write it like sre=operate; roles: {', '.join(Role)}")
    return group, Role(role)
