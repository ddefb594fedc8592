"""``proa repo prune``: remove old releases, and delete their files."""

from __future__ import annotations

import argparse

from proa.cli.common import options, progress, publishing, repository_options, workstation
from proa.factory.signing import retention
from proa.release.prune import PruneOptions, prune
from proa.server.releases import maintenance

RULE = f"""\
A release stays if one of these is true:
  - It is one of the newest {retention.NEWEST}, or as many as --keep says.
  - A channel, a rollout, a pin or a valid permission to go back names it.
  - A machine seen in the last {maintenance.SEEN_WITHIN.days} days runs it or has staged it.
  - It is signed, and `proa sign` has yet to start its rollout.

The others are removed with their extensions and payloads. They do not count as withdrawn, and their
version numbers stay used. Machines that still run one can update, and `proa changes` and
`proa audit` still work for it. To get a removed release back, publish it again.

examples:
  proa repo prune --dry-run      show which releases stay, and why
  proa repo prune --keep 10

The exit status is that of `proa repo --help`.
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = RULE
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument(
        "--keep",
        type=_positive,
        metavar="N",
        help=f"keep at least the newest N releases (default: {retention.NEWEST})",
    )
    parser.add_argument("--dry-run", action="store_true", help="show the result, change nothing")
    repository_options.add(parser)
    options.add(parser, "--db")
    workstation.add(parser, "--keys", "--passphrase-file")
    options.add(parser, "--json")


def _positive(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 1000:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to 1000")
    return int(text)


def run(args: argparse.Namespace) -> int:
    prune_options = PruneOptions(keep=args.keep, dry_run=args.dry_run)
    with publishing.open_repository(args) as repository:
        result = prune(repository, publishing.keys(args), prune_options, progress.TERMINAL)
    if args.json:
        options.show_json(vars(result) | {"dry_run": args.dry_run, "server": repository.url})
        return 0
    if result.kept:
        rows = [(version, ", ".join(reasons)) for version, reasons in result.kept.items()]
        print(options.table(("KEPT", "BECAUSE"), rows))
    print(publishing.describe_pruning(result, dry_run=args.dry_run), flush=True)
    if not args.dry_run and (result.removed or result.freed):
        progress.warn(publishing.describe_change(repository))
    return 0
