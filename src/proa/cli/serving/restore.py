"""Restore a server from a file of `proa backup`."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
from datetime import UTC, datetime
from pathlib import Path

from proa import paths
from proa.cli.common import exits, options, progress, target
from proa.factory.signing import repository
from proa.server.backup import archive, restore
from proa.server.backup.restore import DataLocations, Restored
from proa.server.repository import listing, metadata
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
Stop the server first. Run the command on its host, as the user who runs it. The whole backup is
verified before anything is changed. If the repository is newer than the backup, it stays as it is.
Rollouts are stopped, because the machines may be ahead of the restored database. If the command is
interrupted, repeat it.

To move between SQLite and PostgreSQL, restore with another --db than that of the backup.

examples:
  proa restore proa.backup
  proa restore proa.backup --force         replace a database that has data, and keep a copy
  proa restore proa.backup --db postgresql://proa@db/proa --repo /srv/proa
"""

EXITS = {
    ErrorKind.FAILED: "a file cannot be read or written",
    ErrorKind.WOULD_LOSE_DATA: "the database has data, and --force is missing",
    ErrorKind.LOCKED: "a server or another command is using the database or the repository",
    ErrorKind.REPOSITORY: "the repository has other keys than the backup",
    ErrorKind.DATABASE: "the database cannot be used, or the backup needs a newer proa",
    **exits.usual(ErrorKind.DAMAGED_BACKUP),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", type=Path, help="the backup")
    options.add(parser, "--db", "--repo")
    parser.add_argument(
        "--online-keys",
        type=Path,
        default=paths.data_dir() / "keys" / "online",
        metavar="DIR",
        help="the directory for the online keys (default: $PROA_HOME/keys/online)",
    )
    parser.add_argument("--force", action="store_true", help="replace a database that has data")
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    places = DataLocations(target.database(args), args.repo, args.online_keys, paths.data_dir())
    now = datetime.now(UTC)
    problems: list[str] = []

    def renew() -> None:
        """Make the signatures newer than those that machines have seen."""
        try:
            if metadata.read(args.repo):
                repository.skip_ahead(args.repo, args.online_keys, now)
        except UserError as error:
            problems.append(error.message)

    with contextlib.ExitStack() as stack:
        with progress.step(f"Verifying {args.file}"):
            backup = stack.enter_context(archive.opened(args.file))
        with progress.step("Restoring"):
            restored = restore.restore(backup, places, now, force=args.force, renew=renew)
    contents = listing.read(args.repo)
    incomplete = [release.version for release in contents.versions if release.incomplete]
    if args.json:
        document = {
            "created": restored.created.isoformat(),
            "old_database": str(restored.old_database) if restored.old_database else None,
            "kept_newer_repository": restored.kept_newer_repository,
            "stopped_rollouts": restored.stopped_rollouts,
            "incomplete": incomplete,
        }
        print(json.dumps(document, indent=1), flush=True)
    else:
        print(*_describe(restored, args.online_keys, bool(contents.expires)), sep="\n", flush=True)
    for problem in problems:
        progress.warn(f"warning: the signatures were not renewed: {problem}\n  {_AFTER_RESTORE}")
    if incomplete:
        progress.warn(listing.lost_files_warning(incomplete))
    return 0


_AFTER_RESTORE = "Copy the online keys here, and run `proa repo resign --after-restore`."


def _describe(restored: Restored, online_keys: Path, has_repository: bool) -> list[str]:
    when = f"{restored.created:%Y-%m-%d %H:%M} UTC"
    lines = [f"Restored the backup of {when} on {os.uname().nodename}."]
    if restored.old_database:
        lines.append(f"The previous database is in {restored.old_database}.")
    if restored.kept_newer_repository:
        lines.append("The repository was newer than the backup, and was kept.")
    for channel in restored.stopped_rollouts:
        lines.append(f"Stopped the rollout on {channel}. Check it with `proa rollout`.")
    lines.append(f"  next: proa serve --online-keys {online_keys}")
    if has_repository and not restored.kept_newer_repository:
        lines += [
            "If you have published, withdrawn or signed anything since the backup, machines may",
            "reject this repository as outdated. Run `proa repo resign --after-restore` on your",
            "workstation, and then make those changes again.",
        ]
    return lines
