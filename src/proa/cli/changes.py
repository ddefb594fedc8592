"""Show what an update changes: packages, download size, and whether machines reboot."""

from __future__ import annotations

import argparse
import dataclasses
import json

from proa.cli import options, remote
from proa.server import changes
from proa.server.changes import Changes, Download, Packages
from proa.server.fleet import releases

EPILOG = """\
Both versions must be published. After `proa login`, the command asks that server, unless you pass
--repo.

An update is quiet if the kernel, the initrd and the kernel command line stay the same: containers
keep running. A machine's own settings can still require a reboot.

examples:
  proa changes 1.1.0 1.2.0
  proa changes 1.1.0 1.2.0 --json

exit status:
   0  success
   2  invalid arguments
   7  a version is not published
   8  the repository is damaged
  15  the token is not accepted
  16  the server cannot be reached
"""

_STARTS = {"quiet": "quiet update", "reboot": "reboot", "unknown": "unknown"}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("old", help="the version that machines run")
    parser.add_argument("new", help="the version that they update to")
    remote.add_options(parser)
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    with remote.connect(args) as server:
        if server:
            found = server.call(releases.compare_releases, args.old, args.new)
        else:
            found = changes.compare(args.repo, args.old, args.new)
    print(json.dumps(dataclasses.asdict(found), indent=1) if args.json else _describe(found))
    return 0


def _describe(found: Changes) -> str:
    lines = [
        f"Packages: {_count(found.packages)}",
        f"Download: {_download(found.download, found.old) or f'none, {found.new} is withdrawn'}",
        f"Start:    {_STARTS[found.start.kind]}: {found.start.reason}",
        *_table(found.packages),
    ]
    for extension in found.extensions:
        download = _download(extension.download, found.old)
        summary = f"{download}; packages: {_count(extension.packages)}"
        lines += [
            "",
            f"Extension {extension.name}: {summary if download else f'not in {found.new}'}",
        ]
        lines += _table(extension.packages) if download else []
    return "\n".join(lines)


def _count(packages: Packages) -> str:
    counts = [f"{len(found)} {kind}" for kind, found in vars(packages).items() if found]
    return ", ".join(counts) or "no changes"


def _download(download: Download | None, old: str) -> str:
    if download is None:
        return ""
    kinds = {"delta": f"delta from {old}", "full": "full payload", "image": "raw image"}
    return f"{options.size(download.size)} ({kinds[download.kind]})"


def _table(packages: Packages) -> list[str]:
    rows = [
        (kind, one.name, one.old or "-", one.new or "-")
        for kind, found in vars(packages).items()
        for one in found
    ]
    return ["", options.table(("CHANGE", "PACKAGE", "OLD", "NEW"), rows)] if rows else []
