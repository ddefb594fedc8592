"""Add people to the dashboard, change their roles, and print their login links."""

from __future__ import annotations

import argparse
import sys

from proa.cli.common import exits, options, target
from proa.cli.common.target import Target
from proa.server.accounts import users
from proa.server.accounts.users import LoginLink, Role, User
from proa.server.store.users import Login
from proa.wire.errors import ErrorKind

EPILOG = """\
A link works once, within 24 hours. Its user chooses a password there. For commands and scripts,
use `proa token` instead.

roles:
  view         see all pages
  operate      also start, stop and take back rollouts, and pin machines
  administer   also approve machines

examples:
  proa user add alice --role administer
  proa user add bob@example.org --role view --oidc     logs in at the company's provider
  proa user link alice                                 if she has forgotten her password
  proa user role alice operate
  proa user logout alice
  proa user remove alice
"""

EXITS = {
    ErrorKind.NOT_FOUND: "the user does not exist",
    ErrorKind.EXISTS: "a user has this name already",
    ErrorKind.WRONG_STATE: "the OpenID provider decides this",
    **exits.usual(ErrorKind.DATABASE, ErrorKind.DENIED, ErrorKind.UNREACHABLE),
}

_ACTIONS = {
    "add": "add a user, and print a link to choose a password",
    "list": "list all users",
    "link": "print a link to choose a new password",
    "role": "change the role of a user",
    "logout": "end all sessions of a user",
    "remove": "remove a user",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    parsers = {name: actions.add_parser(name, help=text) for name, text in _ACTIONS.items()}
    for name, action in parsers.items():
        if name != "list":
            action.add_argument("name", help="the user's name or e-mail address")
        target.add_options(action, repo=False)
    roles = [role.value for role in Role]
    parsers["add"].add_argument("--role", required=True, choices=roles, help="what the user may do")
    parsers["add"].add_argument(
        "--oidc", action="store_true", help="log in with OpenID Connect, by this e-mail address"
    )
    parsers["role"].add_argument("role", choices=roles, help="the new role")


def run(args: argparse.Namespace) -> int:
    with target.connect(args, create=args.action == "add", reading=args.action == "list") as server:
        if args.action == "add":
            new = server.call(users.add_user, args.name, Role(args.role), args.oidc)
            if new.link:
                _show_link(server, new, new.name, new.link)
            else:
                server.changed(new, f"User {new.name} can now log in with OpenID Connect.")
        elif args.action == "link":
            link = server.call(users.create_link, args.name)
            _show_link(server, link, args.name, link)
        elif args.action == "role":
            user = server.call(users.set_role, args.name, Role(args.role))
            server.changed(user, f"User {user.name} now has the role {user.role}.")
        elif args.action == "logout":
            user = server.call(users.log_out_user, args.name)
            server.changed(user, f"User {user.name} is logged out everywhere.")
        elif args.action == "remove":
            _remove(server, args.name)
        else:
            _list(server)
    return 0


def _show_link(server: Target, result: object, name: str, link: LoginLink) -> None:
    # Behind a proxy, the server may not know the URL at which this command has just reached it.
    url = f"{server.client.url}/{link.path}" if server.client else link.url
    server.changed(result, url or f"/{link.path}")
    if not server.as_json:
        where = "" if url else " Put the URL of the server in front of it."
        print(f"Send this link to {name}. It works once, within 24 hours.{where}", file=sys.stderr)


def _remove(server: Target, name: str) -> None:
    user = server.call(users.remove_user, name)
    text = f"User {user.name} is removed."
    if user.login is Login.OIDC_CLAIM:
        text += "\nThey can log in again until you remove them from their group at the provider."
    server.changed(user, text)


def _list(server: Target) -> None:
    accounts = server.call(users.list_users)
    if server.as_json:
        options.show_json(accounts)
    elif accounts:
        print(
            options.table(("USER", "ROLE", "LOGIN", "SESSIONS", "LAST LOGIN"), map(_row, accounts))
        )
    else:
        print("There are no users. Add one with `proa user add NAME --role administer`.")


def _row(user: User) -> tuple[str, ...]:
    last = options.relative(user.last_login_at) if user.last_login_at else "never"
    return user.name, user.role, user.login, str(user.sessions), last
