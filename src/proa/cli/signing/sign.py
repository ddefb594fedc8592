"""Show what a waiting release changes, sign it, and start its rollout."""

from __future__ import annotations

import argparse
import functools
import sys
from dataclasses import dataclass
from pathlib import Path

from proa.cli.common import (
    exits,
    options,
    progress,
    publishing,
    repository_options,
    tracker,
    workstation,
)
from proa.cli.signing import review_text
from proa.release.repository import Repository
from proa.release.review import ReviewedRelease
from proa.release.sign import NothingWaits, SignOptions, SignPlan, SignResult, reject, sign
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

EPILOG = """\
A build machine without a private key uploads a release with `proa publish --to-sign`. Machines do
not see it until you sign it. Only its manifests and changelogs are downloaded. The changes are
computed here, from the manifest that you sign and from one that you have signed before.

You trust the build machine that the images match the manifest. To be sure that the release is from
the build machine, pass the --fingerprint that it has printed.

Signing needs a token with the scope `publish`. With `ship` or `admin`, the rollout starts too.
Then old releases are removed, as by `proa repo prune`. If the command is interrupted, repeat it.

examples:
  proa sign                     show the release that waits, and ask
  proa sign --dry-run           only show it
  proa sign 1.2.0 --yes --fingerprint 5d41402abc4b2a76b9719d911017c592
  proa sign --no-rollout        sign it, and start the rollout later
  proa sign 1.2.0 --reject      turn it down; `proa sign 1.2.0` still signs it
"""

EXITS = {
    0: "signed or rejected, or nothing waits",
    ErrorKind.FAILED: "not signed: you have declined, or there is no terminal to ask on",
    ErrorKind.USAGE: "invalid arguments, or several releases wait",
    ErrorKind.INVALID_RELEASE: "the release is invalid or incomplete, or has another fingerprint",
    ErrorKind.VERSION_TAKEN: "the version is withdrawn, or published with different content",
    ErrorKind.NOT_FOUND: "this version does not wait, or --allow-back finds no older one",
    ErrorKind.REPOSITORY: "the repository is damaged or uses other keys",
    ErrorKind.WRONG_STATE: "signed, but the rollout cannot start",
    **exits.usual(
        ErrorKind.KEYS,
        ErrorKind.LOCKED,
        ErrorKind.CANNOT_WRITE,
        ErrorKind.DENIED,
        ErrorKind.UNREACHABLE,
        ErrorKind.TRACKER,
    ),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("version", nargs="?", help="needed if several releases wait")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--dry-run", action="store_true", help="show the changes, and sign nothing")
    choice.add_argument("--reject", action="store_true", help="turn the release down")
    parser.add_argument("--yes", action="store_true", help="do not ask")
    parser.add_argument(
        "--fingerprint", metavar="HASH", help="sign only the release with this fingerprint"
    )
    parser.add_argument("--no-rollout", action="store_true", help="do not start the rollout")
    parser.add_argument("--no-prune", action="store_true", help="do not remove old releases")
    parser.add_argument(
        "--allow-back",
        action="store_true",
        help="for 30 days, let machines on this release return to one of the last three",
    )
    parser.add_argument("--all", action="store_true", help="list all vulnerabilities")
    tracker.add_option(parser)
    repository_options.add(parser)
    options.add(parser, "--db")
    workstation.add(parser, "--keys", "--passphrase-file")
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    with publishing.open_repository(args) as repository:
        if args.reject:
            _reject(args, repository)
        else:
            _sign(args, repository)
    return 0


def _reject(args: argparse.Namespace, repository: Repository) -> None:
    rejected = reject(repository, publishing.keys(args), args.version, args.fingerprint)
    if isinstance(rejected, NothingWaits):
        _print_nothing(args, repository, rejected)
        return
    document = {"version": rejected.version, "outcome": "rejected", "server": repository.url}
    _print(args, f"Rejected {rejected.version}.", document)
    _print_changed(repository)


def _sign(args: argparse.Namespace, repository: Repository) -> None:
    sign_options = SignOptions(
        version=args.version,
        fingerprint=args.fingerprint,
        allow_back=args.allow_back,
        start_rollout=not args.no_rollout,
        prune=not args.no_prune,
        dry_run=args.dry_run,
        load_tracker=functools.partial(tracker.load_data, args),
    )
    owner = _Owner(args, repository)
    result = sign(repository, publishing.keys(args), owner, sign_options, progress.TERMINAL)
    if isinstance(result, NothingWaits):
        _print_nothing(args, repository, result)
        return
    if not result.signed:
        return
    outcome = {"server": repository.url, "outcome": "signed", "rollout": result.ships}
    _print(args, _describe_rollout(result), review_text.document(result.release) | outcome)
    _print_changed(repository)
    if result.rollout_error and result.rollout_error.kind is not ErrorKind.DENIED:
        raise result.rollout_error
    if result.prune_error:
        progress.warn(f"warning: cannot remove old releases: {result.prune_error.message}")
    elif result.pruned and result.pruned.removed:
        progress.warn(publishing.describe_pruning(result.pruned))


@dataclass(frozen=True)
class _Owner:
    """Shows the review on the terminal, and asks for approval."""

    args: argparse.Namespace
    repository: Repository

    def show(self, release: ReviewedRelease) -> None:
        if not self.args.json:
            print(review_text.describe(release, all_fixes=self.args.all), flush=True)
        elif self.args.dry_run or not self.args.yes:
            outcome = {"server": self.repository.url, "outcome": "waiting"}
            options.show_json(review_text.document(release) | outcome)

    def confirm(self, release: ReviewedRelease, plan: SignPlan) -> None:
        version = release.candidate.version
        if self.args.yes or not (plan.signs or plan.starts_rollout or self.args.json):
            return
        if self.args.json or not sys.stdin.isatty():
            command = f"proa sign {version} --yes --fingerprint {release.candidate.fingerprint}"
            why = "--json needs --yes" if self.args.json else "there is no terminal to ask on"
            raise UserError(f"nothing was signed: {why}", hint=f"To sign, run: {command}")
        print(f"\n{_question(release, plan)} [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            hint = None if release.is_signed else f"To turn it down: proa sign {version} --reject"
            raise UserError(f"nothing was changed; {version} still waits", hint=hint)


def _question(release: ReviewedRelease, plan: SignPlan) -> str:
    version = release.candidate.version
    actions = []
    if plan.signs:
        actions.append(f"sign {version}")
    if plan.starts_rollout:
        actions.append(f"start the rollout on {release.candidate.channel}")
    text = " and ".join(actions)
    question = f"{text[0].upper()}{text[1:]}?"
    return f"{version} is already signed. {question}" if release.is_signed else question


def _describe_rollout(result: SignResult) -> str:
    version = result.release.candidate.version
    channel = result.release.candidate.channel
    start = f"  next: proa rollout start {channel} {version}"
    if result.ships:
        return f"{version} is published, and ships to channel {channel}.\n  next: proa rollout"
    if result.rollout_error is None:
        return f"{version} is published.\n{start}"
    if result.rollout_error.kind is ErrorKind.DENIED:
        return f"{version} is published, but your token may not start rollouts.\n{start}"
    return f"{version} is published."


def _print_nothing(args: argparse.Namespace, repository: Repository, why: NothingWaits) -> None:
    text = "No release waits for your signature."
    if why is NothingWaits.ALREADY_SIGNED:
        text = f"{args.version} is already signed."
    _print(args, text, {"version": None, "outcome": "nothing", "server": repository.url})


def _print_changed(repository: Repository) -> None:
    if repository.url:
        progress.warn(f"Changed the server {repository.url}.")
    else:
        progress.warn(f"Changed the repository {Path(repository.name).absolute()}.")


def _print(args: argparse.Namespace, text: str, document: object) -> None:
    if args.json:
        options.show_json(document)
    else:
        for line in text.splitlines():
            print(printable(line), flush=True)
