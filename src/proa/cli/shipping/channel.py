"""List channels, and set the version that each one points to."""

from __future__ import annotations

import argparse

from proa.cli.common import exits, options, progress, target
from proa.server.model import RolloutState
from proa.server.updates import channels
from proa.server.updates.channels import ListedChannel
from proa.wire.errors import ErrorKind
from proa.wire.text import printable

EPILOG = """\
A channel is a named pointer to a published version. `set` offers a version to all its machines at
once, and ends its rollout. To ship in waves that stop by themselves, use `proa rollout start`.

examples:
  proa channel set alpha 1.1.0              update the machines on alpha to 1.1.0
  proa channel set canary 1.1.0 --create    create a channel
  proa channel list                         show the version of each channel
"""

EXITS = {
    ErrorKind.NOT_FOUND: "the version or the channel does not exist",
    **exits.usual(
        ErrorKind.REPOSITORY,
        ErrorKind.DATABASE,
        ErrorKind.WRONG_CHANNEL,
        ErrorKind.DENIED,
        ErrorKind.UNREACHABLE,
    ),
}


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
        target.add_options(action)


def run(args: argparse.Namespace) -> int:
    with target.connect(args, reading=args.action == "list") as server:
        if args.action == "list":
            _show(server.call(channels.list_channels), as_json=args.json)
            return 0
        channel = server.call(
            channels.set_channel,
            args.channel,
            args.version,
            create=args.create,
            allow_downgrade=args.allow_downgrade,
            force=args.force,
        )
        server.changed(channel, f"Channel {channel.name} now points to {channel.version}.")
    for warning in channel.warnings:
        progress.warn(f"warning: {printable(warning)}")
    if not args.json:
        progress.warn("All its machines get it at once. `proa rollout start` ships in waves.")
    return 0


def _show(listed_channels: list[ListedChannel], *, as_json: bool) -> None:
    if as_json:
        options.show_json(listed_channels)
    else:
        has_rollouts = any(map(_rollout, listed_channels))
        headings = ("CHANNEL", "VERSION", "DOWNGRADES", "ROLLOUT" if has_rollouts else "")
        rows = [
            (
                channel.name,
                channel.version or "-",
                "allowed" if channel.allow_downgrade else "-",
                _rollout(channel),
            )
            for channel in listed_channels
        ]
        print(options.table(headings, rows), flush=True)
    for channel in listed_channels:
        if channel.withdrawn:
            progress.warn(
                f"warning: {channel.version} was withdrawn, so {channel.name} offers no update\n"
                f"  Choose another version: proa channel set {channel.name} VERSION"
            )


def _rollout(channel: ListedChannel) -> str:
    is_over = channel.rollout_state in (None, RolloutState.DONE)
    return "" if is_over else f"{channel.rollout} {channel.rollout_state}"
