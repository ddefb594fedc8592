"""Create, list and revoke tokens for the API and for enrolling machines."""

from __future__ import annotations

import argparse
import sys

from proa.cli.common import exits, options, target
from proa.server.accounts import tokens
from proa.server.accounts.tokens import ListedToken, Scope
from proa.wire import words
from proa.wire.errors import ErrorKind

EPILOG = """\
A token is shown only once. Its name appears in `proa activity`.

scopes:
  view      read machines, rollouts, releases and metrics
  operate   also change rollouts, channels, groups, pins and labels
  publish   also upload releases, but not ship them
  ship      operate and publish: for an autopilot that signs
  admin     everything, also approvals, tokens, clusters and backups
  enrol     only for machines: put it into their cloud-config

examples:
  proa token create alice --scope admin              for `proa login`
  proa token create prometheus --scope view
  proa token create autopilot --scope ship
  proa token create web --scope enrol --valid 7d --uses 50
  proa token list
  proa token revoke alice
"""

EXITS = {
    ErrorKind.NOT_FOUND: "the token does not exist",
    ErrorKind.EXISTS: "a token has this name already",
    **exits.usual(ErrorKind.DATABASE, ErrorKind.DENIED, ErrorKind.UNREACHABLE),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    create = actions.add_parser("create", help="create a token and print it")
    create.add_argument("name", help="the person or the program that uses it")
    scopes = [scope.value for scope in Scope]
    create.add_argument("--scope", required=True, choices=scopes, help="what it allows")
    create.add_argument(
        "--valid", type=options.duration, metavar="TIME", help="like 12h or 90d (default: no limit)"
    )
    create.add_argument("--uses", type=int, metavar="N", help="how many machines can enrol")
    create.add_argument(
        "--replace", action="store_true", help="revoke an earlier token with this name"
    )
    revoke = actions.add_parser("revoke", help="revoke a token; enrolled machines stay enrolled")
    revoke.add_argument("name", help="its name or ID")
    show = actions.add_parser("list", help="list all tokens")
    for action in (create, revoke, show):
        target.add_options(action, repo=False)


def run(args: argparse.Namespace) -> int:
    with target.connect(args, reading=args.action == "list") as server:
        if args.action == "create":
            seconds = None if args.valid is None else int(args.valid.total_seconds())
            more = {"replaces": True} if args.replace else {}  # older servers reject the key
            scope = Scope(args.scope)
            new = server.call(tokens.create_token, args.name, scope, seconds, args.uses, **more)
            server.changed(new, new.token)
            if new.scope is Scope.ENROL and not args.json:
                print("Set it as proa.update.enrol_token in a cloud-config.", file=sys.stderr)
        elif args.action == "revoke":
            token = server.call(tokens.revoke_token, args.name)
            server.changed(token, f"Token {token.name} is revoked.")
        elif args.json:
            options.show_json(server.call(tokens.list_tokens))
        else:
            rows = [_row(token) for token in server.call(tokens.list_tokens)]
            table = options.table(("TOKEN", "ID", "SCOPE", "VALID"), rows)
            print(table if rows else "There are no tokens.")
    return 0


def _row(token: ListedToken) -> tuple[str, ...]:
    return token.name, token.id, token.scope, _validity(token)


def _validity(token: ListedToken) -> str:
    if token.valid:
        uses = "" if token.uses_left is None else f", uses left: {token.uses_left}"
        return (f"until {token.expires_at}" if token.expires_at else "yes") + uses
    problem = f": it {token.problem}" if token.problem else ""
    refused = f"; {words.count(token.refused)} could not enrol" if token.refused else ""
    return f"no{problem}{refused}"
