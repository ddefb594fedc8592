"""The logins that ``proa login`` has saved, and which server and token a command uses."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from pathlib import Path

from proa import paths
from proa.wire.errors import ErrorKind, UserError

LOCAL = "local"
"""Instead of a URL, this chooses the database on this host."""


@dataclass(frozen=True)
class Logins:
    """The content of ``$PROA_HOME/logins.json``."""

    current: str = ""
    """The URL of the server that commands use by default."""
    tokens: dict[str, str] = field(default_factory=dict, repr=False)
    """The tokens by the URL of their server."""
    authorities: dict[str, str] = field(default_factory=dict)
    """For some of these URLs, the file with the certificates to trust."""


def logins_path() -> Path:
    """Return the file with the saved logins."""
    return paths.fleet_data_dir() / "logins.json"


def read_logins() -> Logins:
    """Return the saved logins."""
    try:
        document = json.loads(logins_path().read_bytes())
        return Logins(
            str(document["current"]),
            dict(document["tokens"]),
            dict(document.get("authorities", {})),
        )
    except FileNotFoundError:
        return Logins()
    except (ValueError, KeyError, TypeError):
        hint = "Delete it, and run `proa login URL` again."
        raise UserError(f"{logins_path()} is damaged", hint=hint) from None


def save_logins(logins: Logins) -> None:
    """Replace the saved logins. Only their owner can read them."""
    path = logins_path()
    temporary = path.with_suffix(".new")
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary.unlink(missing_ok=True)
    temporary.touch(0o600)
    temporary.write_text(json.dumps(vars(logins), indent=1))
    temporary.replace(path)


def add_login(url: str, token: str, authority: Path | None) -> None:
    """Save a login, and make its server the default."""
    saved = read_logins()
    authorities = saved.authorities | ({url: str(authority.absolute())} if authority else {})
    save_logins(Logins(url, saved.tokens | {url: token}, authorities))


def base_url(text: str) -> str:
    """Return the URL of a server, also from that of its update checks or its API."""
    return text.rstrip("/").removesuffix("/v1/update").removesuffix("/api/v1")


def choose_server(argument: str | None = None) -> str:
    """Return the server in ``argument``, ``$PROA_SERVER``, or that of the last login.

    An empty result means the database on this host.
    """
    url = argument or os.environ.get("PROA_SERVER") or read_logins().current
    if not url and (file := paths.fleet_file()):
        message = f"you are not logged in to the fleet in {file.parent}"
        raise UserError(message, hint="Run `proa login`.", kind=ErrorKind.DENIED)
    return "" if url == LOCAL else base_url(url)


def find_token(url: str) -> str:
    """Return ``$PROA_TOKEN``, or else the saved token for a server."""
    # With PROA_SERVER, PROA_TOKEN belongs to that server, and no other may see it.
    is_for_server = base_url(os.environ.get("PROA_SERVER") or url) == url
    from_environment = os.environ.get("PROA_TOKEN", "").strip() if is_for_server else ""
    if token := from_environment or read_logins().tokens.get(url):
        return token
    hint = f"Run `proa login {url}`, or set PROA_SERVER and PROA_TOKEN."
    raise UserError(f"you are not logged in to {url}", hint=hint, kind=ErrorKind.DENIED)
