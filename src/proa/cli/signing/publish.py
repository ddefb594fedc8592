"""Verify a release, sign it, and add it to the repository."""

from __future__ import annotations

import argparse
from pathlib import Path

from proa.cli.common import exits, options, progress, publishing, repository_options, workstation
from proa.cli.signing import submit
from proa.release.payloads import PayloadOptions
from proa.release.publish import PublishOptions, PublishResult, publish
from proa.wire.errors import ErrorKind

EPILOG = """\
Publishing does not update any machine. To do that, run `proa rollout start`.

After `proa login`, or with --server, the release is published on that server, unless you pass
--repo. Only this release is uploaded, and only the offline keys are needed. If the upload is
interrupted, repeat the command: it continues where it stopped.

Payloads make updates small: a delta has only the differences from an older version, and the full
payload is a compressed release. A delta with a new kernel takes minutes. To publish at once, use
--no-payloads, and run the command again later to add them.

With --to-sign, the key directory needs only the public roots (`proa keys builder`). The release is
uploaded and waits for `proa sign`. It replaces an older one that waits for the same channel.

A published version cannot be changed. Interrupting the command leaves the repository intact.

examples:
  proa publish release-1.1.0
  proa publish release-1.1.0 --server https://updates.example.org
  proa publish release-1.1.0 --repo /srv/proa --keys /media/safe/keys
  proa publish release-1.1.0 --deltas 10     make deltas from the last ten versions
  proa publish release-1.1.0 --allow-back    let `proa rollout back` undo it for 30 days
  proa publish release-1.1.0 --dry-run       check the release, the keys and the repository
  proa publish release-1.1.0 --to-sign --channel stable --notes tests.txt
"""

EXITS = {
    0: "published, or already published with the same content",
    ErrorKind.FAILED: "a payload could not be made; nothing was published",
    ErrorKind.NOT_FOUND: (
        "--allow-back: no older version is published; --to-sign: there is no such channel"
    ),
    ErrorKind.REPOSITORY: "the repository is damaged or uses other keys",
    ErrorKind.WRONG_CHANNEL: "--to-sign: the release was built for other channels",
    ErrorKind.WRONG_STATE: "--to-sign: the owner has rejected it, or a newer release waits",
    **exits.usual(
        ErrorKind.KEYS,
        ErrorKind.INVALID_RELEASE,
        ErrorKind.VERSION_TAKEN,
        ErrorKind.LOCKED,
        ErrorKind.INVALID_PAYLOAD,
        ErrorKind.CANNOT_WRITE,
        ErrorKind.DENIED,
        ErrorKind.UNREACHABLE,
    ),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("release", type=Path, help="the directory that `proa build --out` wrote")
    repository_options.add(parser)
    workstation.add(parser, "--keys", "--passphrase-file")
    publishing.add_lifetimes(parser)
    parser.add_argument(
        "--deltas",
        type=options.count,
        default=3,
        metavar="N",
        help="make deltas from the last N versions (default: 3)",
    )
    parser.add_argument(
        "--from",
        dest="origins",
        action="append",
        default=[],
        metavar="VERSION",
        help="also make a delta from this version; can be repeated",
    )
    parser.add_argument(
        "--no-full", action="store_true", help="do not make the full payload, only deltas"
    )
    parser.add_argument("--no-payloads", action="store_true", help="make no payloads")
    parser.add_argument(
        "--payloads",
        type=Path,
        metavar="DIR",
        help="keep the payloads in DIR, and use those that are there already",
    )
    parser.add_argument(
        "--allow-back",
        action="store_true",
        help="for 30 days, let machines on this release return to one of the last three",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="check everything, but publish nothing"
    )
    options.add(parser, "--json")
    submit.add_options(parser)
    parser.set_defaults(db=None)


def run(args: argparse.Namespace) -> int:
    submit.check(args)
    if args.payloads:
        workstation.writable_directory(args.payloads)
    payloads = PayloadOptions(
        deltas=args.deltas,
        origins=tuple(args.origins),
        full=not args.no_full,
        enabled=not args.no_payloads,
        directory=args.payloads,
    )
    if args.to_sign:
        return submit.run(args, payloads)
    publish_options = PublishOptions(
        payloads=payloads, allow_back=args.allow_back, dry_run=args.dry_run
    )
    keys = publishing.keys(args)
    with publishing.open_repository(args) as repository:
        result = publish(args.release, repository, keys, publish_options, progress.TERMINAL)
    if args.json:
        options.show_json(_document(result, args.dry_run) | {"server": repository.url})
    elif not args.dry_run:
        if args.allow_back:
            print(f"  {publishing.describe_back(result.way_back, result.version)}")
        for channel in result.channels or ("CHANNEL",):
            print(f"  next: proa rollout start {channel} {result.version}", flush=True)
        if repository.url:
            progress.warn(publishing.describe_change(repository))
    return 0


def _document(result: PublishResult, dry_run: bool) -> dict[str, object]:
    document: dict[str, object] = {
        "version": result.version,
        "files": result.files,
        "new": result.new,
        "channels": result.channels,
        "payloads": result.payloads,
        "dry_run": dry_run,
    }
    if dry_run:
        document["to_make"] = result.missing_payloads
    return document
