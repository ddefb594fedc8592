"""``proa keys revoke-builder``: show what a build machine's key has signed, and revoke it."""

from __future__ import annotations

import argparse
import contextlib
import functools
import sys
from collections.abc import Sequence
from datetime import UTC, datetime

from proa.cli.common import options, progress, publishing, repository_options
from proa.release.repository import Repository
from proa.release.revoke import RevokeOptions, RevokeResult, SignedChange, revoke_builder
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

EPILOG = """\
The command lists what the key has signed, and asks whether to keep or undo that. Then it signs a
root without the key, and publishes it. If it is interrupted, repeat it.

To undo means: withdraw the key's releases, drop its payloads, and revoke its permissions to go
back. Releases that it has withdrawn or removed do not return; publish them again.

examples:
  proa keys revoke-builder                              list the changes, and ask
  proa keys revoke-builder --keep                       the key is lost, or no longer needed
  proa keys revoke-builder --undo --since 2026-12-05    the key was stolen on that day

The exit status is that of `proa repo --help`. It is 2 if you have not chosen what to do.
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = EPILOG
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--keep", action="store_true", help="approve the listed changes")
    choice.add_argument("--undo", action="store_true", help="undo the listed changes")
    choice.add_argument("--dry-run", action="store_true", help="only list the changes")
    parser.add_argument(
        "--since",
        type=_moment,
        metavar="TIME",
        help="approve the changes before TIME: 2026-12-05, 2026-12-05T14:30 (UTC), or an age: 3d",
    )
    repository_options.add(parser)
    publishing.add_lifetimes(parser)


def _moment(text: str) -> datetime:
    now = datetime.now(UTC)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        with contextlib.suppress(argparse.ArgumentTypeError, OverflowError):
            return now - options.duration(text)
        message = f"{text!r} is not a time; write it like 2026-12-05, 2026-12-05T14:30 or 3d"
        raise argparse.ArgumentTypeError(message) from None
    moment = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
    if moment > now:
        raise argparse.ArgumentTypeError(f"{text} is in the future; times without a zone are UTC")
    return moment


def run(args: argparse.Namespace) -> int:
    args.keys = args.dir
    keys = publishing.keys(args)
    revoke_options = RevokeOptions(
        since=args.since, root_lifetime=args.expires_root, dry_run=args.dry_run
    )
    should_undo = functools.partial(_should_undo, args)
    with publishing.open_repository(args) as repository:
        result = revoke_builder(repository, keys, should_undo, revoke_options, progress.TERMINAL)
    if args.json:
        options.show_json(_document(result) | {"dry_run": args.dry_run, "server": repository.url})
    elif not args.dry_run:
        _print_outcome(result.undone)
    if not args.dry_run:
        progress.warn(_describe_place(result, repository))
    return 0


def _should_undo(args: argparse.Namespace, signed: Sequence[SignedChange]) -> bool:
    """Show what the key has signed. Return whether the owner wants to undo it."""
    if not args.json:
        _print_signed(signed, args.since)
    if args.undo:
        return True
    if args.keep or args.dry_run or not signed:
        return False
    return _ask(args)


def _ask(args: argparse.Namespace) -> bool:
    """Return whether the owner wants to undo the changes."""
    answer = ""
    if sys.stdin.isatty() and not args.json:
        with contextlib.suppress(EOFError):
            answer = input("Type keep if you trust all these changes, or else undo: ").strip()
    if answer not in ("keep", "undo"):
        raise UserError(
            "the key is not revoked yet: decide about the changes that it has signed",
            hint="Repeat the command with --keep, or with --undo. --since TIME limits the changes.",
            kind=ErrorKind.USAGE,
        )
    return answer == "undo"


def _print_signed(signed: Sequence[SignedChange], since: datetime | None) -> None:
    period = f" since {since.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if since else ""
    if not signed:
        print(f"The repository has no changes by the build machine's key{period}.", flush=True)
        return
    print(f"The build machine's key has signed these changes{period}:")
    rows = [(_time(change), _part(change), _phrases(change)) for change in signed]
    print(options.table(("TIME (UTC)", "PART", "CHANGE"), rows), flush=True)


def _time(change: SignedChange) -> str:
    time = f"{change.time:%Y-%m-%d %H:%M}"
    return time if change.exact else f"{time} or earlier"


def _part(change: SignedChange) -> str:
    return printable(change.extension or "system")


def _phrases(change: SignedChange) -> str:
    return printable("; ".join(change.changes))


def _print_outcome(undone: Sequence[SignedChange]) -> None:
    print("Revoked the build machine's key.")
    for change in undone:
        print(f"  {_part(change)}: {_phrases(change)}")
    if undone:
        print("Reinstall each machine that has run a thief's release: no update can clean it.")
    print("  next: revoke the build machine's token (`proa token list`)")
    print("        for a new key: proa keys builder --unattended --out DIR", flush=True)


def _describe_place(result: RevokeResult, repository: Repository) -> str:
    if result.has_repository:
        return publishing.describe_change(repository)
    return (
        f"warning: nothing is published in {repository.name}\n"
        "  If your releases are on a server, repeat the command with its --server URL."
    )


def _document(result: RevokeResult) -> dict[str, object]:
    return {
        "signed": [
            vars(change) | {"time": change.time.isoformat(timespec="seconds")}
            for change in result.signed
        ],
        "undone": [
            {"extension": change.extension, "changes": change.changes} for change in result.undone
        ],
        "root_version": result.root_version,
    }
