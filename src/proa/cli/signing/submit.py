"""``proa publish --to-sign``: upload a release, and let it wait for ``proa sign``."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import pydantic

from proa.cli.common import options, progress, publishing
from proa.release.payloads import PayloadOptions
from proa.release.submit import SubmitOptions, SubmitOutcome, SubmitResult, submit
from proa.server.model import Rules
from proa.server.updates import rollouts
from proa.wire.candidate import MAX_NOTES
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import decode


def add_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("on a build machine without a private key")
    group.add_argument(
        "--to-sign", action="store_true", help="sign nothing; the release waits for `proa sign`"
    )
    group.add_argument(
        "--channel",
        help="the channel for its rollout (default: stable, or else the first in the recipe)",
    )
    group.add_argument(
        "--notes", type=Path, metavar="FILE", help="text to show to the person who signs"
    )
    group.add_argument(
        "--rules",
        type=Path,
        metavar="FILE",
        help="rules to propose for its rollout, as JSON like `rules` in `proa rollout --json`",
    )


def check(args: argparse.Namespace) -> None:
    """Reject options that do not go together."""
    if args.to_sign and args.allow_back:
        message = "--allow-back needs a signature, so it does not work with --to-sign"
        raise UserError(message, hint="Run `proa sign --allow-back` later.", kind=ErrorKind.USAGE)
    for name in ("channel", "notes", "rules"):
        if getattr(args, name) and not args.to_sign:
            raise UserError(f"--{name} needs --to-sign", kind=ErrorKind.USAGE)


def run(args: argparse.Namespace, payloads: PayloadOptions) -> int:
    submit_options = SubmitOptions(
        channel=args.channel,
        notes=_read_notes(args.notes),
        rules=_read_rules(args.rules),
        payloads=payloads,
        dry_run=args.dry_run,
    )
    keys = publishing.keys(args)
    with publishing.open_repository(args) as repository:
        result = submit(args.release, repository, keys, submit_options, progress.TERMINAL)
    if args.json:
        options.show_json(_document(result) | {"dry_run": args.dry_run, "server": repository.url})
    elif result.outcome is SubmitOutcome.PUBLISHED:
        print(f"{result.version} is already signed and published.")
    elif result.outcome is SubmitOutcome.WAITING:
        print(f"  next: proa sign {result.version} --fingerprint {result.fingerprint}")
        if repository.url:
            progress.warn(publishing.describe_change(repository))
    else:
        print(f"{result.version} can be submitted. Nothing was written.")
    return 0


def _document(result: SubmitResult) -> dict[str, object]:
    return {
        "version": result.version,
        "channel": result.channel,
        "outcome": result.outcome,
        "fingerprint": result.fingerprint,
        "replaced": result.replaced or None,
    }


def _read_notes(file: Path | None) -> str:
    """Return the text of ``--notes``."""
    if file is None:
        return ""
    try:
        with file.open("rb") as content:
            data = content.read(MAX_NOTES + 1)
    except OSError as error:
        raise UserError(
            f"cannot read the notes {file}: {error.strerror}", kind=ErrorKind.USAGE
        ) from None
    if len(data) > MAX_NOTES:
        raise UserError(f"the notes {file} exceed {MAX_NOTES >> 10} KiB", kind=ErrorKind.USAGE)
    return decode(data).replace("\0", "\ufffd")


def _read_rules(file: Path | None) -> Rules:
    """Return the content of ``--rules``."""
    if file is None:
        return Rules()
    try:
        data = file.read_bytes()
        rules = pydantic.TypeAdapter(Rules).validate_json(data, strict=True)
    except OSError as error:
        raise UserError(
            f"cannot read the rules {file}: {error.strerror}", kind=ErrorKind.USAGE
        ) from None
    except pydantic.ValidationError as error:
        first = error.errors()[0]
        raise UserError(
            ": ".join(map(str, (file, *first["loc"], first["msg"]))), kind=ErrorKind.USAGE
        ) from None
    if unknown := sorted(json.loads(data).keys() - vars(rules).keys()):
        hint = f"Rules: {', '.join(vars(rules))}."
        raise UserError(f"{file}: there is no rule {unknown[0]!r}", hint=hint, kind=ErrorKind.USAGE)
    rollouts.check_rules(rules)
    return rules
