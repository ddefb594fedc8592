"""Stop and remove a machine that `proa up` has created, and its update server."""

from __future__ import annotations

import argparse

from proa import paths
from proa.cli.common import workstation
from proa.testbed import up
from proa.testbed.site import Site

EPILOG = """\
This deletes the machine's disk. Keys, releases, the repository and the server's database stay.

examples:
  proa down
  proa down --name other
"""

EXITS = {
    0: "removed, or there was no such machine",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    workstation.add(parser, "--name")


def run(args: argparse.Namespace) -> int:
    removed = up.down(Site(paths.data_dir(), paths.cache_dir()), args.name)
    print(f"Removed machine {args.name!r}." if removed else f"There is no machine {args.name!r}.")
    return 0
