"""The options and the texts that the commands for repositories share."""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from proa.cli.common import options, repository_options
from proa.factory.signing.signer import DEFAULT_LIFETIMES, Lifetimes
from proa.release.keys import Keys
from proa.release.prune import PruneResult
from proa.release.repository import DirectoryRepository, Repository, ServerRepository
from proa.wire import words
from proa.wire.back import WayBack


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


def keys(args: argparse.Namespace) -> Keys:
    """Return the keys that the options of a command describe."""
    return Keys(
        directory=args.keys,
        passphrase_file=getattr(args, "passphrase_file", None),
        lifetimes=lifetimes(args) if hasattr(args, "expires_targets") else DEFAULT_LIFETIMES,
    )


@contextlib.contextmanager
def open_repository(args: argparse.Namespace) -> Iterator[Repository]:
    """Yield the repository that a command is for."""
    with repository_options.connect(args) as client:
        if client:
            yield ServerRepository(client)
        else:
            yield DirectoryRepository(repository_options.directory(args), getattr(args, "db", None))


def describe_change(repository: Repository) -> str:
    """Say which repository a command has changed."""
    if repository.url:
        return f"Changed the server {repository.url}."
    path = Path(repository.name).absolute()
    return f"Changed {path}. If your server has a copy, update that too."


def describe_back(way: WayBack | None, version: str) -> str:
    """Describe the versions to which machines may downgrade from ``version``."""
    if way is None:
        return f"Machines on {version} may not return to an older version"
    until = f"{way.until:%Y-%m-%d %H:%M} UTC"
    if way.until <= datetime.now(UTC):
        return f"The permission to downgrade from {version} expired on {until}"
    return f"Machines on {version} may return to {' or '.join(way.to)} until {until}"


def describe_pruning(result: PruneResult, *, dry_run: bool = False) -> str:
    """Say which releases were removed, and how much disk space this has freed."""
    names = f"{words.count(len(result.removed), 'old release')}: {', '.join(result.removed)}"
    if dry_run:
        return f"Would remove {names}." if result.removed else "No release would be removed."
    text = f"Removed {names}." if result.removed else "No release was removed."
    return f"{text} Freed {words.size(result.freed)}." if result.freed else text
