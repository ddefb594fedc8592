"""The options with which ``proa lock`` and ``proa build`` choose what a release contains."""

from __future__ import annotations

import argparse
from pathlib import Path

from proa.cli.common import progress
from proa.wire import variant
from proa.wire.architecture import ARCHITECTURES


def add_recipe(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--recipe``."""
    parser.add_argument(
        "--recipe", type=Path, metavar="FILE", help="the recipe (default: Proa's own)"
    )


def add_parts(parser: argparse.ArgumentParser, verb: str) -> None:
    """Add the options ``--extensions``, ``--flavours`` and ``--architectures``."""
    parser.add_argument(
        "--extensions",
        nargs="+",
        default=[],
        metavar="NAME",
        help=f'{verb} these extensions, or "all", besides those in the recipe\'s os.extensions',
    )
    parser.add_argument(
        "--flavours",
        nargs="+",
        default=[],
        choices=variant.FLAVOURS,
        metavar="FLAVOUR",
        help=f"{verb} these kernels besides the recipe's `flavour`: cloud, generic "
        "(default: the recipe's `flavours`)",
    )
    parser.add_argument(
        "--architectures",
        nargs="+",
        default=[],
        choices=ARCHITECTURES,
        metavar="NAME",
        help=f"{verb} for amd64, arm64 or both "
        "(default: the recipe's os.architectures, or else this computer's)",
    )


def warn_of_unused_recipe(args: argparse.Namespace, activity: str) -> None:
    """Warn if this directory has a recipe, but ``--recipe`` is missing."""
    if not args.recipe and Path("recipe.toml").is_file():
        progress.warn(f"warning: {activity} Proa's own recipe; for yours, add --recipe recipe.toml")
