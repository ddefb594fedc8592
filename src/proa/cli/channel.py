"""List channels, and set the version that each one points to."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from datetime import UTC, datetime

from proa.cli import options, progress
from proa.server import admin, catalogue

EPILOG = """\
A channel is a named pointer to a published version. Machines that follow it and run an older
version are offered the new one at their next check, within about 45 minutes.

Channels are in the database of `proa serve`, so run this command on the host of your server.

examples:
  proa channel set alpha 1.1.0              update the machines on alpha to 1.1.0
  proa channel set canary 1.1.0 --create    create a channel
  proa channel list                         show the version of each channel

exit status:
   0  success
   2  invalid arguments
   7  the version or the channel does not exist
   8  the repository cannot be read
   9  the database cannot be used
  12  the release was not built for this channel
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    change = actions.add_parser("set", help="point a channel to a published version")
    change.add_argument("channel", help="the channel, like alpha, beta or stable")
    change.add_argument("version", help="the version, as listed by `proa repo list`")
    change.add_argument("--create", action="store_true", help="create the channel if it is missing")
    change.add_argument(
        "--allow-downgrade",
        action="store_true",
        help="also offer the version to machines that run a newer one",
    )
    change.add_argument(
        "--force", action="store_true", help="accept a release that was built for other channels"
    )
    show = actions.add_parser("list", help="list all channels")
    for action in (change, show):
        options.add(action, "--repo", "--db", "--json")


def run(args: argparse.Namespace) -> int:
    if args.action == "set":
        channel = admin.set_channel(
            args.db,
            args.repo,
            args.channel,
            args.version,
            datetime.now(UTC),
            create=args.create,
            allow_downgrade=args.allow_downgrade,
            force=args.force,
        )
        if args.json:
            print(json.dumps(asdict(channel), indent=1))
        else:
            print(f"Channel {channel.name} now points to {channel.version}.")
        options.show_database(args)
        return 0
    channels = admin.list_channels(args.db)
    withdrawn = catalogue.load_or_empty(args.repo).withdrawn
    if args.json:
        listed = [asdict(c) | {"withdrawn": c.version in withdrawn} for c in channels]
        print(json.dumps(listed, indent=1))
    else:
        rows = [
            (c.name, c.version or "-", "allowed" if c.allow_downgrade else "-") for c in channels
        ]
        print(options.table(("CHANNEL", "VERSION", "DOWNGRADES"), rows), flush=True)
    for channel in channels:
        if channel.version in withdrawn:
            progress.warn(
                f"warning: {channel.version} was withdrawn, so {channel.name} offers no update\n"
                f"  Choose another version: proa channel set {channel.name} VERSION"
            )
    return 0
