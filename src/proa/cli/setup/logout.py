"""Forget the token of an update server. Commands then use the database on this host."""

from __future__ import annotations

import argparse

from proa.cli.common import options
from proa.client import logins

EPILOG = """\
The token stays valid. To end that, run `proa token revoke NAME` first.

examples:
  proa logout
  proa logout https://updates.example.org
"""

EXITS = {
    0: "success, also if you were not logged in",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("url", nargs="?", help="the server (default: that of the last login)")
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    saved = logins.read_logins()
    url = logins.base_url(args.url or saved.current)
    was_known = url in saved.tokens
    if was_known:
        others = {server: token for server, token in saved.tokens.items() if server != url}
        current = "" if url == saved.current else saved.current
        saved.authorities.pop(url, None)
        logins.save_logins(logins.Logins(current, others, saved.authorities))
    if args.json:
        options.show_json({"server": url if was_known else None})
    else:
        print(f"Logged out of {url}." if was_known else "You were not logged in.")
    return 0
