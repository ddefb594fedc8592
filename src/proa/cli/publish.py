"""Verify a release, sign it, and add it to the repository."""

from __future__ import annotations

import argparse
import dataclasses
import functools
import json
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from proa import paths
from proa.cli import options, progress, repo
from proa.factory import cache, publish
from proa.factory.signing import repository
from proa.factory.signing.repository import Published
from proa.wire.errors import UserError
from proa.wire.version import parse

EPILOG = """\
Publishing does not update any machine. To do that, point a channel to the release with
`proa channel set`.

Payloads make updates small: a delta has only the differences from an older version, and the full
payload is a compressed release. A delta with a new kernel takes minutes. To publish at once, use
--no-payloads, and run the command again later to add them.

A published version cannot be changed. Interrupting the command leaves the repository intact.

examples:
  proa publish release-1.1.0
  proa publish release-1.1.0 --repo /srv/proa --keys /media/safe/keys
  proa publish release-1.1.0 --deltas 10     make deltas from the last ten versions
  proa publish release-1.1.0 --allow-back    let `proa rollout back` undo it for 30 days
  proa publish release-1.1.0 --dry-run       check the release, the keys and the repository

exit status:
   0  published, or already published with the same content
   1  a payload could not be made; nothing was published
   2  invalid arguments
   3  the keys are missing, or the repository uses other keys
   4  the release is incomplete or was modified
   5  the version is already published with different content
   6  another command is changing the repository
   7  --allow-back: no older version is published
   8  the repository is damaged or uses other keys
   9  a payload is damaged or belongs to another release
  11  the repository cannot be written (disk full, permissions)
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("release", type=Path, help="the directory that `proa build --out` wrote")
    options.add(parser, "--repo", "--keys", "--passphrase-file")
    repo.add_lifetimes(parser)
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
        "--allow-back",
        action="store_true",
        help="for 30 days, let machines go back from this release to the last three versions",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="check everything, but publish nothing"
    )
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    for origin in args.origins:
        if not any(v.version == origin and not v.withdrawn for v in publish.listed(args.repo)):
            hint = "`proa repo list` shows the published versions"
            raise UserError(f"--from: {origin} is not published, or withdrawn", hint=hint, code=2)
    # The extensions come first: a machine needs them together with the release.
    for extension in publish.extensions(args.release):
        _publish(args, extension)
    published, origins = _publish(args)
    if args.json:
        document = {**dataclasses.asdict(published), "dry_run": args.dry_run}
        if args.dry_run:
            document["to_make"] = [_title(origin, published.version) for origin in origins]
        print(json.dumps(document, indent=1))
    elif not args.dry_run:
        if args.allow_back:
            print(f"  {repo.describe_back(args.repo, published.version)}")
        for channel in published.channels or ("CHANNEL",):
            print(f"  next: proa channel set {channel} {published.version}")
    return 0


def _publish(args: argparse.Namespace, extension: str = "") -> tuple[Published, list[str]]:
    """Publish the release or one of its extensions. Return it, with the origins of its payloads."""
    release, repo_dir = (publish.part(path, extension) for path in (args.release, args.repo))
    publish_release = functools.partial(
        repository.publish,
        release,
        repo_dir,
        args.keys,
        datetime.now(UTC),
        lifetimes=repo.lifetimes(args),
        passphrase=options.passphrase(args.passphrase_file),
        back_until=datetime.now(UTC) + repo.BACK if args.allow_back and not extension else None,
    )
    # Report errors before making payloads, which takes long, and publish everything together.
    with progress.step(f"Checking {release}") as step:
        published = publish_release(dry_run=True, report=step.report)
    if not extension and (previous := publish.loses_server(release, repo_dir)):
        print(
            f"warning: the recipe of {previous} sets os.server, but that of {published.version} "
            "does not.\n  Machines without SERVER in their own update.conf cannot update from it.",
            file=sys.stderr,
        )
    origins = [] if args.no_payloads else _missing_payloads(args, repo_dir, published.version)
    if args.dry_run:
        print(_plan(published, origins), file=sys.stderr)
    else:
        with cache.scratch(paths.cache_dir()) as scratch:
            payloads = []
            for origin in origins:
                with progress.step(_title(origin, published.version, extension)) as step:
                    payload = publish.make_for(
                        origin,
                        args.release,
                        args.repo,
                        scratch,
                        paths.cache_dir(),
                        step.report,
                        extension,
                    )
                    step.text += f": {options.size(payload.stat().st_size)}"
                payloads.append(payload)
            with progress.step(f"Publishing {release}") as step:
                published = publish_release(payloads=payloads, report=step.report)
                step.text = _outcome(published, extension)
    return published, origins


def _missing_payloads(args: argparse.Namespace, repo_dir: Path, name: str) -> list[str]:
    listed = publish.listed(repo_dir)
    return publish.missing(parse(name), listed, args.deltas, not args.no_full, args.origins)


def _title(origin: str, version: str, extension: str = "") -> str:
    text = f"Delta from {origin} to {version}" if origin else f"Full payload of {version}"
    return f"{extension}: {text}" if extension else text


def _outcome(published: Published, extension: str) -> str:
    if published.new:
        return f"Published {extension} {published.version}".replace("  ", " ")
    if published.payloads:
        return f"{published.version} is already published; added {', '.join(published.payloads)}"
    return f"{published.version} is already published with the same content"


def _plan(published: Published, origins: Sequence[str]) -> str:
    payloads = f" {len(origins)} payloads would be made." if origins else ""
    if published.new:
        return f"{published.version} can be published. Nothing was written.{payloads}"
    return f"{published.version} is already published with the same content.{payloads}"
