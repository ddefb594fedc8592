"""List published releases, renew their signatures, withdraw versions, and allow downgrades."""

from __future__ import annotations

import argparse
import dataclasses
from datetime import UTC, datetime
from pathlib import Path

from proa import paths
from proa.cli.common import exits, options, progress, publishing, repository_options, workstation
from proa.cli.signing import fetch, prune
from proa.factory.signing import repository as signed_repository
from proa.release import resign
from proa.release.keys import BACK_LIFETIME
from proa.release.repository import Repository
from proa.server.repository.listing import Listing, PublishedRelease, lost_files_warning
from proa.wire import offers, variant, words
from proa.wire.errors import ErrorKind
from proa.wire.text import printable

EPILOG = """\
Signatures expire, so that nobody can hide updates from machines by serving an old copy of the
repository. `proa serve --online-keys` renews the short-lived ones, snapshot and timestamp. Renew
the targets signature at least every 90 days with `proa repo resign`; `proa publish` renews it too.

Machines install an older version only with your signature. After `proa repo allow-back`, the update
server can move them back from that version, for example with `proa rollout back`.

After `proa login`, or with --server, the commands use the repository of that server, unless you
pass --repo. Only `refresh` always changes a directory on this computer.

examples:
  proa repo list                 list versions, payloads and expiry dates
  proa repo fetch 1.2.0 --out release-1.2.0
  proa repo refresh              renew snapshot and timestamp, if no server does it
  proa repo resign               renew all signatures, and publish new roots from `proa keys`
  proa repo resign --after-restore
  proa repo withdraw 1.2.0       stop machines from installing 1.2.0
  proa repo allow-back 1.2.0     let machines on 1.2.0 return to one of the last three versions
  proa repo allow-back 1.2.0 --to 1.1.0 --valid 7d
  proa repo allow-back 1.2.0 --revoke
  proa repo offer stable 1.2.0 --over 3d    for machines without an update server
  proa repo prune                remove old releases that nothing uses
"""

EXITS = {
    ErrorKind.NOT_FOUND: (
        "the version or the permission does not exist, or --to is not an older version"
    ),
    **exits.usual(
        ErrorKind.KEYS,
        ErrorKind.LOCKED,
        ErrorKind.REPOSITORY,
        ErrorKind.CANNOT_WRITE,
        ErrorKind.DENIED,
        ErrorKind.UNREACHABLE,
    ),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    show = actions.add_parser("list", help="list versions, payloads and expiry dates")
    fetch.arguments(actions.add_parser("fetch", help="download a published release"))
    refresh = actions.add_parser(
        "refresh", help="renew snapshot and timestamp with the online keys"
    )
    refresh.add_argument(
        "--online-keys",
        type=Path,
        default=paths.data_dir() / "keys" / "online",
        metavar="DIR",
        help="the directory with snapshot.pem and timestamp.pem (default: $PROA_HOME/keys/online)",
    )
    renew = actions.add_parser("resign", help="renew all signatures with all keys")
    renew.add_argument(
        "--after-restore",
        action="store_true",
        help="make machines accept a repository that is older than the one that they have seen",
    )
    withdraw = actions.add_parser("withdraw", help="stop machines from installing a version")
    withdraw.add_argument("version", help="the version to withdraw")
    back = actions.add_parser("allow-back", help="let machines roll back to an older version")
    _add_back(back)
    offer = actions.add_parser("offer", help="give a version to machines without an update server")
    offer.add_argument("channel", help="the channel that they follow, such as stable")
    offer.add_argument("version", help="a published version")
    offer.add_argument(
        "--over",
        type=options.duration,
        default="0s",
        metavar="TIME",
        help="the time until the last machine gets it, such as 3d (default: all at once)",
    )
    pruning = actions.add_parser("prune", help="remove old releases to free disk space")
    prune.arguments(pruning)
    options.add(refresh, "--repo", "--json")
    refresh.set_defaults(server=None)
    for action in (show, renew, withdraw, back, offer):
        repository_options.add(action)
        options.add(action, "--json")
    for action in (renew, withdraw, back, offer):
        workstation.add(action, "--keys", "--passphrase-file")
    for action in (refresh, renew, withdraw, back, offer, pruning):
        publishing.add_lifetimes(action)


def _add_back(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("version", help="the version that machines may leave")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument(
        "--to",
        action="append",
        default=[],
        metavar="OLD",
        help="a version that they may install; can be repeated (default: the last three)",
    )
    choice.add_argument("--revoke", action="store_true", help="remove the permission")
    parser.add_argument(
        "--valid",
        type=options.duration,
        default=BACK_LIFETIME,
        metavar="TIME",
        help=f"the lifetime of the permission (default: {BACK_LIFETIME.days}d)",
    )


def run(args: argparse.Namespace) -> int:
    if args.action == "fetch":
        return fetch.run(args)
    if args.action == "prune":
        return prune.run(args)
    with publishing.open_repository(args) as repository:
        if args.action != "list":
            _change(args, repository)
        listing = repository.verified_listing()
    if args.json:
        options.show_json(_document(listing) | {"server": repository.url})
    elif args.action == "list":
        _print_list(listing)
        for waiting in listing.waiting:
            print(options.wrapped(waiting.sentence()))
    else:
        print(f"{_outcome(args, listing)}.\n{_expiries(listing)}", flush=True)
        progress.warn(publishing.describe_change(repository))
    return 0


def _change(args: argparse.Namespace, repository: Repository) -> None:
    if args.action == "refresh":
        lifetimes = publishing.lifetimes(args)
        now = datetime.now(UTC)
        signed_repository.refresh(
            repository_options.directory(args), args.online_keys, now, lifetimes=lifetimes
        )
        return
    keys = publishing.keys(args)
    shown = progress.TERMINAL
    if args.action == "resign":
        resign.resign(repository, keys, shown, after_restore=args.after_restore)
    elif args.action == "withdraw":
        resign.withdraw(args.version, repository, keys, shown)
    elif args.action == "offer":
        resign.offer(args.channel, args.version, repository, keys, shown, over=args.over)
    elif args.revoke:
        resign.revoke_back(args.version, repository, keys, shown)
    else:
        resign.allow_back(args.version, repository, keys, shown, to=args.to, lifetime=args.valid)


def _outcome(args: argparse.Namespace, listing: Listing) -> str:
    match args.action:
        case "refresh":
            return "Renewed the snapshot and timestamp signatures"
        case "withdraw":
            return f"Withdrew {args.version}"
        case "offer":
            return _describe_offer(args.channel, listing.offers[args.channel][0])
        case "allow-back":
            return publishing.describe_back(listing.back.get(args.version), args.version)
    return "Renewed all signatures"


def _describe_offer(channel: str, offer: offers.SignedOffer) -> str:
    end = f"{offer.end:%Y-%m-%d %H:%M} UTC"
    when = f" by {end}" if offer.end > datetime.now(UTC) else ""
    return f"Without a server, all machines on {printable(channel)} get {offer.version}{when}"


def _document(listing: Listing) -> dict[str, object]:
    return {
        "versions": [dataclasses.asdict(release) for release in listing.versions],
        "waiting": [
            vars(waiting) | {"since": waiting.since.isoformat()} for waiting in listing.waiting
        ],
        "back": {version: way.dump() for version, way in listing.back.items()},
        "offers": offers.dump(listing.offers),
        "removed": listing.removed,
        "expires": {role: moment.isoformat() for role, moment in listing.expires.items()},
    }


def _print_list(listing: Listing) -> None:
    if not listing.expires:
        print("Nothing is published yet. Publish a release with `proa publish`.")
        return
    rows = [
        _row(release, other)
        for release in listing.versions
        for other in ("", *release.other_variants)
    ]
    print(options.table(("VERSION", "RELEASE", "FULL", "DELTAS"), rows))
    for release in listing.versions:
        if way := listing.back.get(release.version):
            print(f"{publishing.describe_back(way, release.version)}.")
    for channel, channel_offers in listing.offers.items():
        if channel_offers:
            print(f"{_describe_offer(channel, channel_offers[0])}.")
    if listing.removed:
        count = words.count(len(listing.removed), "old release")
        print(f"Removed to free disk space: {count}, up to {listing.removed[-1]}.")
    print(_expiries(listing), flush=True)
    if lost := [release.version for release in listing.versions if release.incomplete]:
        progress.warn(lost_files_warning(lost))


def _row(release: PublishedRelease, other: str) -> tuple[str, str, str, str]:
    """Return the row of a release, whose size includes all variants, or of an ``other`` one."""
    if release.withdrawn:
        return release.version, "withdrawn", "", ""
    full = []
    deltas = []
    for payload in release.payloads:
        if variant.split(payload.name)[0] != other:
            continue
        size = options.size(payload.size)
        if payload.source:
            deltas.append(f"{size} from {payload.origin or payload.source[:16]}")
        else:
            full.append(size)
    payloads = ("".join(full) or "-", ", ".join(deltas) or "-")
    if other:
        return (f"  {other}", "", *payloads)
    return (release.version, options.size(release.size), *payloads)


def _expiries(listing: Listing) -> str:
    expires = listing.expires
    return (
        f"Signatures expire: timestamp {expires['timestamp']:%Y-%m-%d %H:%M} UTC, "
        f"snapshot {expires['snapshot']:%Y-%m-%d}, targets {expires['targets']:%Y-%m-%d}, "
        f"root {expires['root']:%Y-%m-%d}"
    )
