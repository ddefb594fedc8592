"""List published releases, renew their signatures, withdraw versions, and allow going back."""

from __future__ import annotations

import argparse
import dataclasses
import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tuf.api.metadata import Targets

from proa import paths
from proa.cli import options, progress
from proa.factory.signing import repository, targets
from proa.factory.signing.repository import Listed
from proa.factory.signing.signer import Lifetimes

BACK = timedelta(days=30)
"""How long a permission to go back is valid by default."""

EPILOG = """\
Signatures expire, so that nobody can hide updates from machines by serving an old copy of the
repository. `proa serve --online-keys` renews the short-lived ones, snapshot and timestamp. Renew
the targets signature at least every 90 days with `proa repo resign`; `proa publish` renews it too.

Machines install an older version only with your signature. After `proa repo allow-back`, the update
server can move them back from that version, for example with `proa rollout back`.

examples:
  proa repo list                 list versions, payloads and expiry dates
  proa repo refresh              renew snapshot and timestamp, if no server does it
  proa repo resign               renew all signatures, and publish new roots from `proa keys`
  proa repo withdraw 1.2.0       stop machines from installing 1.2.0
  proa repo allow-back 1.2.0     let machines go back from 1.2.0 to the last three versions
  proa repo allow-back 1.2.0 --to 1.1.0 --valid 7d
  proa repo allow-back 1.2.0 --revoke

exit status:
   0  success
   2  invalid arguments
   3  the keys are missing, or the repository uses other keys
   6  another command is changing the repository
   7  the version or the permission does not exist, or --to is not an older version
   8  the repository is missing or damaged
  11  the repository cannot be written (disk full, permissions)
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    show = actions.add_parser("list", help="list versions, payloads and expiry dates")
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
    resign = actions.add_parser("resign", help="renew all signatures with all keys")
    resign.set_defaults(version=None)
    withdraw = actions.add_parser("withdraw", help="stop machines from installing a version")
    withdraw.add_argument("version", help="the version to withdraw")
    back = actions.add_parser("allow-back", help="let machines go back from a version")
    _add_back(back)
    for action in (show, refresh, resign, withdraw, back):
        options.add(action, "--repo", "--json")
    for action in (resign, withdraw, back):
        options.add(action, "--keys", "--passphrase-file")
    for action in (refresh, resign, withdraw, back):
        add_lifetimes(action)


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
        default=BACK,
        metavar="TIME",
        help=f"the lifetime of the permission (default: {BACK.days}d)",
    )


def add_lifetimes(parser: argparse.ArgumentParser) -> None:
    """Add ``--expires-targets``, ``--expires-snapshot`` and ``--expires-timestamp``."""
    for role, default in (("targets", "90d"), ("snapshot", "7d"), ("timestamp", "1d")):
        parser.add_argument(
            f"--expires-{role}",
            type=options.duration,
            default=options.duration(default),
            metavar="TIME",
            help=f"the lifetime of the {role} signature (default: {default})",
        )


def lifetimes(args: argparse.Namespace) -> Lifetimes:
    """Return the values of the options of :func:`add_lifetimes`."""
    return Lifetimes(args.expires_targets, args.expires_snapshot, args.expires_timestamp)


def run(args: argparse.Namespace) -> int:
    if args.action == "list":
        return _list(args.repo, args.json)
    now, expires = datetime.now(UTC), lifetimes(args)
    if args.action == "refresh":
        repository.refresh(args.repo, args.online_keys, now, lifetimes=expires)
        message = "Renewed the snapshot and timestamp signatures"
    elif args.action == "allow-back":
        message = _allow_back(args, now)
    else:
        repository.resign(
            args.repo,
            args.keys,
            now,
            lifetimes=expires,
            passphrase=options.passphrase(args.passphrase_file),
            withdraw=args.version,
        )
        message = f"Withdrew {args.version}" if args.version else "Renewed all signatures"
    if args.json:
        return _list(args.repo, as_json=True)
    print(f"{message}.")
    print(_expiries(args.repo), flush=True)
    progress.warn(f"Changed {args.repo.absolute()}. If your server has a copy, update that too.")
    return 0


def _allow_back(args: argparse.Namespace, now: datetime) -> str:
    def change(metadata: Targets) -> None:
        if args.revoke:
            targets.revoke_back(metadata, args.version)
        else:
            targets.allow_back(metadata, args.version, now + args.valid, args.to)

    passphrase = options.passphrase(args.passphrase_file)
    repository.resign(
        args.repo, args.keys, now, lifetimes=lifetimes(args), passphrase=passphrase, change=change
    )
    return describe_back(args.repo, args.version)


def describe_back(directory: Path, version: str) -> str:
    """Say which versions machines may go back to from ``version``."""
    way = repository.ways_back(directory).get(version)
    if way is None:
        return f"Machines may not go back from {version}"
    until = f"{way.until:%Y-%m-%d %H:%M} UTC"
    if way.until <= datetime.now(UTC):
        return f"The permission to go back from {version} expired on {until}"
    return f"Machines may go back from {version} to {' or '.join(way.to)} until {until}"


def _list(directory: Path, as_json: bool) -> int:
    versions = repository.list_versions(directory)
    signed = repository.signatures(directory)
    ways = repository.ways_back(directory)
    if as_json:
        document = {
            "versions": [dataclasses.asdict(v) for v in versions],
            "back": {version: way.dump() for version, way in ways.items()},
            "expires": {
                role: moment.isoformat() for role, moment in dataclasses.asdict(signed).items()
            },
        }
        print(json.dumps(document, indent=1))
        return 0
    print(options.table(("VERSION", "RELEASE", "FULL", "DELTAS"), [_row(v) for v in versions]))
    for listed in versions:
        if listed.version in ways:
            print(f"{describe_back(directory, listed.version)}.")
    print(_expiries(directory))
    return 0


def _row(listed: Listed) -> tuple[str, str, str, str]:
    if listed.withdrawn:
        return listed.version, "withdrawn", "", ""
    full = [options.size(p.size) for p in listed.payloads if not p.source]
    deltas = [
        f"{options.size(p.size)} from {p.origin or p.source[:16]}"
        for p in listed.payloads
        if p.source
    ]
    return listed.version, options.size(listed.size), "".join(full) or "-", ", ".join(deltas) or "-"


def _expiries(directory: Path) -> str:
    signed = repository.signatures(directory)
    return (
        f"Signatures expire: timestamp {signed.timestamp:%Y-%m-%d %H:%M} UTC, "
        f"snapshot {signed.snapshot:%Y-%m-%d}, targets {signed.targets:%Y-%m-%d}, "
        f"root {signed.root:%Y-%m-%d}"
    )
