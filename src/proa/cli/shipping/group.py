"""List groups of machines, and set the channel that each one follows."""

from __future__ import annotations

import argparse

from proa.cli.common import exits, options, target
from proa.server.updates import channels
from proa.wire.errors import ErrorKind

EPILOG = """\
Put a machine into a group with GROUP=web in its /etc/proa/update.conf. GROUP can also name a
channel directly. With any other name, the machine's update checks fail.

examples:
  proa group set web --channel beta    create the group "web", or change its channel
  proa group list                      show the channel and number of machines of each group
"""

EXITS = {
    ErrorKind.NOT_FOUND: "the channel does not exist",
    **exits.usual(ErrorKind.DATABASE, ErrorKind.DENIED, ErrorKind.UNREACHABLE),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    change = actions.add_parser("set", help="create a group, or change its channel")
    change.add_argument("group", help="the group, as in GROUP= on the machines")
    change.add_argument("--channel", required=True, help="the channel to follow")
    show = actions.add_parser("list", help="list all groups")
    for action in (change, show):
        target.add_options(action, repo=False)


def run(args: argparse.Namespace) -> int:
    with target.connect(args, reading=args.action == "list") as server:
        if args.action == "set":
            group = server.call(channels.set_group, args.group, args.channel)
            server.changed(group, f"Group {group.name} now follows channel {group.channel}.")
            return 0
        groups = server.call(channels.list_groups)
    if args.json:
        options.show_json(groups)
    else:
        rows = [(group.name, group.channel, str(group.machines)) for group in groups]
        print(options.table(("GROUP", "CHANNEL", "MACHINES"), rows))
    return 0
