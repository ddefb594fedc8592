"""``proa repo fetch``: download a published release."""

from __future__ import annotations

import argparse
from pathlib import Path

from proa.cli.common import options, progress, publishing, repository_options, workstation
from proa.release.fetch import fetch

DESCRIPTION = """\
Download a release with its variants and extensions, and verify them with the roots in --keys. No
private key is needed. The directory has a bootable disk.raw, and `proa publish` accepts it. It
appears when it is complete; an interrupted download continues. A withdrawn release works while
its files exist.
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = DESCRIPTION
    parser.add_argument("version", help="the version to download")
    parser.add_argument(
        "--out", type=Path, required=True, metavar="DIR", help="the directory to create"
    )
    repository_options.add(parser)
    workstation.add(parser, "--keys")
    options.add(parser, "--json")


def run(args: argparse.Namespace) -> int:
    workstation.output_directory(args.out)
    keys = publishing.keys(args)
    with publishing.open_repository(args) as repository:
        fetched = fetch(args.version, args.out, repository, keys, progress.TERMINAL)
    if args.json:
        where = {"out": str(args.out.absolute()), "server": repository.url}
        options.show_json(vars(fetched) | where)
    else:
        print(args.out)
    return 0
