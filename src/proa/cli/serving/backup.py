"""Save the server's database, repository and online keys in one file, while it runs."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import os
from collections.abc import Generator, Iterator
from datetime import UTC, datetime
from pathlib import Path

from proa import paths
from proa.cli.common import (
    exits,
    options,
    progress,
    repository_options,
    target,
)
from proa.server.backup import create
from proa.server.backup.create import BackupSummary
from proa.server.repository import listing
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
Run it on the server's host, or on a workstation after `proa login` with a token of the scope admin.

The file has the private keys of all clusters and the online keys, so only you can read it. It does
not have the offline keys. An existing FILE is replaced only when the new backup is complete. If it
is the backup of another database, or has a repository that the new one lacks, that needs --force.

examples:
  proa backup proa.backup
  proa backup proa.backup --no-releases    leave out images and payloads
  proa backup proa.backup --db postgresql://proa@db/proa --repo /srv/proa
"""

EXITS = {
    ErrorKind.FAILED: "the file cannot be written",
    ErrorKind.DAMAGED_BACKUP: "the backup arrived incomplete or damaged",
    ErrorKind.WOULD_LOSE_DATA: "replacing FILE would lose data, and --force is missing",
    **exits.usual(
        ErrorKind.REPOSITORY, ErrorKind.DATABASE, ErrorKind.DENIED, ErrorKind.UNREACHABLE
    ),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", type=Path, help="the file to write")
    parser.add_argument(
        "--no-releases",
        action="store_true",
        help="leave out the large files of releases; publish them again after a restore",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="replace the backup of another database",
    )
    repository_options.add(parser)
    options.add(parser, "--db")
    parser.add_argument(
        "--online-keys",
        type=Path,
        metavar="DIR",
        help="the online keys on this host (default: $PROA_HOME/keys/online)",
    )
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    if paths.exists(args.file) and not paths.is_file(args.file):
        raise UserError(
            f"{args.file} is not a regular file", hint="Choose another name.", kind=ErrorKind.USAGE
        )
    if not paths.is_dir(args.file.parent):
        raise UserError(f"there is no directory {args.file.parent}", kind=ErrorKind.USAGE)
    with repository_options.connect(args) as server:
        releases = not args.no_releases
        chunks = server.download_backup(releases) if server else _local(args, releases)
        with (
            progress.step(f"Backing up {server.url if server else os.uname().nodename}") as step,
            contextlib.closing(chunks),
        ):
            summary = create.save(_counted(chunks, step), args.file, force=args.force)
    size = args.file.stat().st_size
    if args.json:
        where = {"file": str(args.file), "size": size, "server": server.url if server else None}
        created = {"created": summary.created.isoformat()}
        print(json.dumps(where | dataclasses.asdict(summary) | created, indent=1))
    else:
        print(f"Wrote {args.file} ({options.size(size)}): {_content(summary)}.", flush=True)
    _warn(summary, args.no_releases)
    return 0


def _local(args: argparse.Namespace, releases: bool) -> Generator[bytes]:
    keys = args.online_keys or paths.data_dir() / "keys" / "online"
    database = target.database(args)
    return create.stream(
        database, repository_options.directory(args), keys, datetime.now(UTC), releases=releases
    )


def _counted(chunks: Iterator[bytes], step: progress.Step) -> Iterator[bytes]:
    size = 0
    for chunk in chunks:
        size += len(chunk)
        step.report(f"saving: {options.size(size)}")
        yield chunk
    step.report("verifying")


def _content(summary: BackupSummary) -> str:
    count = len(summary.versions)
    releases = f"{count} release{'' if count == 1 else 's'}"
    if summary.incomplete and summary.incomplete == summary.versions:
        releases = f"the metadata of {releases}"
    return f"the database, {releases} and {'the' if summary.online_keys else 'no'} online keys"


def _warn(summary: BackupSummary, no_releases: bool) -> None:
    if not summary.versions:
        progress.warn("warning: the backup has no releases. If the server has some, check --repo.")
    if not summary.online_keys:
        progress.warn("warning: the backup has no online keys. Check --online-keys.")
    if summary.incomplete and not no_releases:
        progress.warn(listing.lost_files_warning(summary.incomplete))
