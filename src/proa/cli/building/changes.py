"""Show what an update changes: packages, files, vulnerabilities, and whether machines reboot."""

from __future__ import annotations

import argparse
import dataclasses
import json
import re
from pathlib import Path

from proa.cli.common import (
    change_text,
    exits,
    options,
    repository_options,
    tracker,
)
from proa.server.releases import changes, release_list
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
Pass two published versions, or two directories that `proa build` wrote. For versions, the command
asks the server of `proa login`, unless you pass --repo. A server uses its own security tracker.

The fixed vulnerabilities come from Debian's security tracker and from changelogs. Changelogs alone
are incomplete. Nothing is downloaded without --tracker or $PROA_TRACKER.

An update is quiet if the kernel, the initrd, the microcode and the kernel command line stay the
same: containers keep running. A machine's own settings can still require a reboot.

examples:
  proa changes 1.1.0 1.2.0
  proa changes 1.1.0 1.2.0 --json
  proa changes ./release-1.1.0 ./release-1.2.0 --tracker debian --all
"""

EXITS = {
    ErrorKind.NOT_FOUND: "a version is not published, or a directory is not a release",
    **exits.usual(ErrorKind.REPOSITORY, ErrorKind.DENIED, ErrorKind.UNREACHABLE, ErrorKind.TRACKER),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("old", help="the version that machines run, or its directory")
    parser.add_argument("new", help="the version that they update to, or its directory")
    parser.add_argument(
        "--all",
        action="store_true",
        help=f"list all vulnerabilities, not only {change_text.PER_PACKAGE} "
        "for each source package",
    )
    tracker.add_option(parser)
    repository_options.add(parser)
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    server = None
    is_built = _is_directory(args.old)
    if is_built != _is_directory(args.new):
        hint = "Pass two published versions, or two directories such as ./release-1.1.0."
        raise UserError(
            "cannot compare a version with a directory", hint=hint, kind=ErrorKind.USAGE
        )
    if is_built:
        comparison = changes.compare_directories(
            Path(args.old), Path(args.new), tracker.load_data(args)
        )
    else:
        with repository_options.connect(args) as server:
            if server:
                tracker.reject_for_server(args)
                comparison = server.call(release_list.compare_releases, args.old, args.new)
            else:
                comparison = changes.compare(
                    repository_options.directory(args), args.old, args.new, tracker.load_data(args)
                )
    if args.json:
        print(json.dumps(dataclasses.asdict(comparison), indent=1))
    else:
        limit = None if args.all else change_text.PER_PACKAGE
        print(change_text.describe(comparison, limit, is_built=is_built, on_server=bool(server)))
    return 0


def _is_directory(argument: str) -> bool:
    """Return whether an argument names a directory. One that looks like a version needs a slash."""
    is_version = re.match(r"[0-9]+\.[0-9]+\.[0-9]+", argument)
    return "/" in argument or bool(argument and not is_version and Path(argument).exists())
