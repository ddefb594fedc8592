"""List groups of machines, and set the channel that each one follows."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from datetime import UTC, datetime

from proa.cli import options
from proa.server import admin

EPILOG = """\
Put a machine into a group with GROUP=web in its /etc/proa/update.conf. GROUP can also name a
channel directly. With any other name, the machine's update checks fail.

examples:
  proa group set web --channel beta    create the group "web", or change its channel
  proa group list                      show the channel and number of machines of each group

exit status:
  0  success
  2  invalid arguments
  7  the channel does not exist
  9  the database cannot be used
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    change = actions.add_parser("set", help="create a group, or change its channel")
    change.add_argument("group", help="the group, as in GROUP= on the machines")
    change.add_argument("--channel", required=True, help="the channel to follow")
    show = actions.add_parser("list", help="list all groups")
    for action in (change, show):
        options.add(action, "--db", "--json")


def run(args: argparse.Namespace) -> int:
    if args.action == "set":
        group = admin.set_group(args.db, args.group, args.channel, datetime.now(UTC))
        if args.json:
            print(json.dumps(asdict(group), indent=1))
        else:
            print(f"Group {group.name} now follows channel {group.channel}.")
        options.show_database(args)
        return 0
    groups = admin.list_groups(args.db)
    if args.json:
        print(json.dumps([{**asdict(group), "machines": n} for group, n in groups], indent=1))
    else:
        rows = [(group.name, group.channel, str(n)) for group, n in groups]
        print(options.table(("GROUP", "CHANNEL", "MACHINES"), rows))
    return 0
