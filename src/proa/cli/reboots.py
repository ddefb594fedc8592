"""Show which machines reboot, and limit how many of them do at the same time."""

from __future__ import annotations

import argparse
import json
from contextlib import closing
from dataclasses import asdict
from datetime import UTC, datetime

from proa.cli import options
from proa.server import blocks, reboots
from proa.server.store import Store
from proa.wire.errors import UserError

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

exit status:
  0  success
  2  invalid arguments
  7  no such machine reboots, or there is no such group
  9  the database cannot be used
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    options.add(parser, "--db", "--json")
    actions = parser.add_subparsers(metavar="ACTION", dest="action")
    limit = actions.add_parser("limit", help="set how many machines of a group may reboot")
    limit.add_argument("group", help="the group, as in GROUP= on the machines")
    limit.add_argument("number", type=int, help="the number of machines")
    unlock = actions.add_parser("unlock", help="continue without a machine")
    unlock.add_argument("machine", help="its alias or ID")
    resume = actions.add_parser("resume", help="let a group start a version that has failed in it")
    resume.add_argument("group", help="the group, as in GROUP= on the machines")
    for action in (limit, unlock, resume):
        options.add(action, "--db", "--json", inherited=True)


def run(args: argparse.Namespace) -> int:
    with closing(Store(args.db, create=args.action == "limit", reading=not args.action)) as store:
        if args.action == "limit":
            if args.number < 0:
                raise UserError("the limit cannot be negative", code=2)
            reboots.set_limit(store, args.group, args.number)
            document: object = {"group": args.group, "limit": args.number}
            text = f"{args.number} machines of {args.group} may reboot at a time."
        elif args.action == "resume":
            if store.channel_of(args.group) is None:
                hint = "`proa group list` lists them."
                raise UserError(
                    f"there is no group {args.group}", hint=hint, code=reboots.UNKNOWN_EXIT
                )
            blocks.resume(store, args.group, datetime.now(UTC))
            document = {"resumed": args.group}
            text = f"Earlier failures no longer block the machines of {args.group}."
        elif args.action == "unlock":
            document = [asdict(one) for one in reboots.unlock(store, args.machine)]
            text = f"Other machines no longer wait for {args.machine}."
        else:
            found = reboots.listed(store)
            document = [asdict(one) for one in found]
            rows = [(one.name, one.group, one.since) for one in found]
            text = options.table(("MACHINE", "GROUP", "SINCE"), rows)
            text = text if rows else "No machines are rebooting."
    print(json.dumps(document, indent=1) if args.json else text)
    if args.action:
        options.show_database(args)
    return 0
