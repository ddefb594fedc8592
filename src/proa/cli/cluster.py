"""Create clusters, and let machines join them."""

from __future__ import annotations

import argparse
import json
import re
import sys
from dataclasses import asdict
from datetime import UTC, datetime

from proa.cli import options, progress
from proa.server.cluster import admin
from proa.server.cluster.admin import Invitation, Report
from proa.server.cluster.registry import Machine

EPILOG = """\
`new` prints a cloud-config with a join URL. Use it unchanged on all machines. The first ones form
the cluster, and all later ones join it. Keep the URL secret: it lets machines join.

examples:
  proa cluster new > cluster.yaml        create a cluster of three members
  proa cluster new test --size 1         a single member, which can grow later
  proa cluster token default --valid 1h  print a new join URL
  proa cluster list                      show clusters, machines and join tokens
  proa cluster revoke 4f2c81d0           let no more machines join with this token
  proa cluster expel default web-2       end the access of a stolen machine
  proa cluster delete test               forget a cluster whose machines are gone

exit status:
   0  success
   1  the URL of the update server is unknown, or a value is not possible
   2  invalid arguments
   7  the cluster, the token or the machine does not exist
   9  the database cannot be used
  13  the cluster exists already
"""

_LOOPBACK = re.compile(r"https?://(localhost|127\.[0-9.]+|0\.0\.0\.0|\[::1?\])[:/]", re.IGNORECASE)


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    new = actions.add_parser("new", help="create a cluster and print its cloud-config")
    new.add_argument("name", nargs="?", default="default", help="its name (default: %(default)s)")
    new.add_argument(
        "--size",
        type=int,
        default=3,
        metavar="N",
        help="how many machines store the cluster's data (default: %(default)s)",
    )
    token = actions.add_parser("token", help="print a new join URL")
    token.add_argument("name", help="the cluster")
    for action in (new, token):
        action.add_argument(
            "--valid",
            type=options.duration,
            default="7d",
            metavar="TIME",
            help="how long machines can join, like 12h or 30d (default: %(default)s)",
        )
        action.add_argument(
            "--uses", type=options.count, metavar="N", help="how many machines can join"
        )
        action.add_argument(
            "--url", help="the URL at which machines reach `proa serve` (default: its --public-url)"
        )
    revoke = actions.add_parser("revoke", help="revoke a join token")
    revoke.add_argument("token", help="its ID, as in the join URL after /join/")
    expel = actions.add_parser("expel", help="end the access of a machine")
    expel.add_argument("name", help="the cluster")
    expel.add_argument("machine", help="its name in the cluster")
    delete = actions.add_parser("delete", help="forget a cluster whose machines are gone")
    delete.add_argument("name", help="the cluster")
    show = actions.add_parser("list", help="list clusters, their machines and join tokens")
    for action in (new, token, revoke, expel, delete, show):
        options.add(action, "--db", "--json")


def run(args: argparse.Namespace) -> int:
    now = datetime.now(UTC)
    if args.action == "list":
        _show_clusters(admin.reports(args.db), now, as_json=args.json)
    elif args.action == "revoke":
        token = admin.revoke(args.db, args.token)
        if args.json:
            print(json.dumps({"id": token.id, "cluster": token.cluster, "revoked": True}))
        else:
            print(f"Token {token.id} of cluster {token.cluster} is revoked.")
    elif args.action == "expel":
        admin.expel(args.db, args.name, args.machine)
        if args.json:
            print(json.dumps({"expelled": args.machine}))
        else:
            print(f"{args.machine} gets no new certificate. Its current one expires within a week.")
            print("Also revoke the join token in its cloud-config, or it can join again.")
    elif args.action == "delete":
        admin.delete(args.db, args.name)
        if args.json:
            print(json.dumps({"deleted": args.name}))
        else:
            print(f"Cluster {args.name} is deleted. Its certificates expire within seven days.")
    else:
        details = {"valid": args.valid, "uses": args.uses, "url": args.url}
        if args.action == "new":
            invitation = admin.create(args.db, args.name, args.size, now, **details)
            _show_config(invitation, args.size, as_json=args.json)
        else:
            invitation = admin.invite(args.db, args.name, now, **details)
            _show_url(invitation, as_json=args.json)
        if not args.url and (local := _LOOPBACK.match(invitation.url)):
            progress.warn(
                f"warning: other machines cannot reach {local[1]}, where `proa serve` last ran\n"
                f"  Get a join URL for them: proa cluster token {args.name} --url http://HOST:PORT"
            )
    if args.action != "list":
        options.show_database(args)
    return 0


def _show_config(invitation: Invitation, size: int, *, as_json: bool) -> None:
    if as_json:
        _show_url(invitation, as_json=True)
        return
    token = invitation.token
    machines = "a machine" if size == 1 else f"at least {size} machines"
    print(f"Cluster {token.cluster}: start {machines} with this cloud-config.", file=sys.stderr)
    print(f"Machines can join until {token.expires_at}.\n", file=sys.stderr)
    print(f"#cloud-config\nproa:\n  cluster:\n    join: {invitation.url}", flush=True)


def _show_url(invitation: Invitation, *, as_json: bool) -> None:
    token = invitation.token
    if as_json:
        document = {"cluster": token.cluster, "token": token.id, "expires_at": token.expires_at}
        print(json.dumps({**document, "join": invitation.url}, indent=1))
    else:
        print(invitation.url)


def _show_clusters(reports: list[Report], now: datetime, *, as_json: bool) -> None:
    if as_json:
        print(json.dumps([_document(report) for report in reports], indent=1))
        return
    rows = [
        (report.cluster.name, one.name, one.address, _role(one))
        for report in reports
        for one in report.machines
    ]
    print(options.table(("CLUSTER", "MACHINE", "ADDRESS", "ROLE"), rows))
    today = now.strftime("%Y-%m-%dT%H:%M:%SZ")
    valid = [
        (token.id, token.cluster, token.expires_at, _uses(token.uses_left))
        for report in reports
        for token in report.tokens
        if not token.revoked and token.expires_at > today and token.uses_left != 0
    ]
    print("\n" + options.table(("TOKEN", "CLUSTER", "VALID UNTIL", "USES LEFT"), valid))


def _role(machine: Machine) -> str:
    if machine.expelled:
        return "expelled"
    return "member" if machine.member else "client"


def _uses(left: int | None) -> str:
    return "no limit" if left is None else str(left)


def _document(report: Report) -> dict[str, object]:
    """Return a cluster without its secrets."""
    machines = [asdict(machine) for machine in report.machines]
    tokens = [
        {name: value for name, value in asdict(token).items() if name != "secret"}
        for token in report.tokens
    ]
    cluster = report.cluster
    return {"name": cluster.name, "size": cluster.size, "machines": machines, "tokens": tokens}
