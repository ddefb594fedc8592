"""Show which machines reboot, and limit how many of them do at the same time."""

from __future__ import annotations

import argparse

from proa.cli.common import exits, options, target
from proa.server.updates import reboots
from proa.wire.errors import ErrorKind
from proa.wire.text import printable

EPILOG = """\
This is for machines that ask the update server before they reboot, with the FleetLock protocol:
Fedora CoreOS, and Proa with REBOOT_STRATEGY=fleet-lock and FLEET_LOCK=http://SERVER. By default,
one machine of each group may reboot at a time. Machines of a Proa cluster ask each other instead.
`resume` is for all machines outside of clusters.

examples:
  proa reboots                  show which machines reboot, and since when
  proa reboots limit web 2      let two machines of the group "web" reboot at a time; 0 stops all
  proa reboots unlock web-2     continue without a machine that does not return
  proa reboots resume web       let the group "web" start a version that has failed in it
"""

EXITS = {
    ErrorKind.NOT_FOUND: "no such machine reboots, or there is no such group",
    **exits.usual(ErrorKind.DATABASE, ErrorKind.DENIED, ErrorKind.UNREACHABLE),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    target.add_options(parser, repo=False)
    actions = parser.add_subparsers(metavar="ACTION", dest="action")
    limit = actions.add_parser("limit", help="set how many machines of a group may reboot")
    limit.add_argument("group", help="the group, as in GROUP= on the machines")
    limit.add_argument("number", type=int, help="the number of machines")
    unlock = actions.add_parser("unlock", help="continue without a machine")
    unlock.add_argument("machine", help="its alias or ID")
    resume = actions.add_parser("resume", help="let a group start a version that has failed in it")
    resume.add_argument("group", help="the group, as in GROUP= on the machines")
    for action in (limit, unlock, resume):
        target.add_options(action, repo=False, inherited=True)


def run(args: argparse.Namespace) -> int:
    with target.connect(args, create=args.action == "limit", reading=not args.action) as server:
        if args.action == "limit":
            limit = server.call(reboots.set_limit, args.group, args.number)
            server.changed(limit, f"{args.number} machines of {args.group} may reboot at a time.")
        elif args.action == "resume":
            text = f"Earlier failures no longer block the machines of {args.group}."
            server.changed(server.call(reboots.resume, args.group), text)
        elif args.action == "unlock":
            text = f"Other machines no longer wait for {args.machine}."
            server.changed(server.call(reboots.unlock, args.machine), text)
        elif args.json:
            options.show_json(server.call(reboots.list_reboots))
        else:
            locks = server.call(reboots.list_reboots)
            rows = [(printable(lock.name), lock.group, lock.since) for lock in locks]
            table = options.table(("MACHINE", "GROUP", "SINCE"), rows)
            print(table if rows else "No machines are rebooting.")
    return 0
