"""Options and output formats that several commands share.

Releases with the update server contain this module, so each change here ships a new system. What
only a workstation needs is in :mod:`.workstation`.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import sys
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from proa import paths
from proa.wire import words
from proa.wire.text import printable
from proa.wire.words import size as size

_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}


def add(parser: argparse._ActionsContainer, *names: str, inherited: bool = False) -> None:
    """Add options that several commands have. If ``inherited``, the parent has their defaults."""
    home = paths.data_dir()
    definitions: dict[str, dict[str, Any]] = {
        "--json": {"action": "store_true", "help": "print JSON"},
        "--repo": {
            "type": Path,
            "default": home / "repository",
            "metavar": "DIR",
            "help": "the repository of published releases (default: $PROA_HOME/repository)",
        },
        "--db": {
            "metavar": "FILE",
            "help": "the server's database: a file or a postgresql:// URL "
            "(default: $PROA_DB, or $PROA_HOME/server.db)",
        },
        "--server": {
            "metavar": "URL",
            "help": "the server to ask, or `local` for the database on this host "
            "(default: $PROA_SERVER, or that of `proa login`)",
        },
    }
    add_from(definitions, parser, names, inherited)


def add_from(
    definitions: Mapping[str, dict[str, Any]],
    parser: argparse._ActionsContainer,
    names: Iterable[str],
    inherited: bool,
) -> None:
    """Add some of the options in ``definitions``."""
    for name in names:
        default: dict[str, Any] = {"default": argparse.SUPPRESS} if inherited else {}
        parser.add_argument(name, **definitions[name] | default)


def duration(text: str) -> timedelta:
    """Parse ``90d``, ``12h``, ``30m`` or ``10s``."""
    match = re.fullmatch(r"([0-9]{1,6})([smhd])", text)
    if match is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a duration; write it like 90d, 12h, 30m or 10s"
        )
    return timedelta(**{_UNITS[match[2]]: int(match[1])})


def count(text: str) -> int:
    """Parse a number from 0 to 1000."""
    if not text.isdecimal() or int(text) > 1000:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 0 to 1000")
    return int(text)


def percent(text: str) -> float:
    """Parse ``2%`` or ``0.5``, which are both percentages."""
    if not re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,6})? ?%?", text) or float(text.rstrip("%")) > 100:
        raise argparse.ArgumentTypeError(f"{text!r} is not a percentage; write it like 2%")
    return float(text.rstrip("%"))


def show_json(value: object) -> None:
    """Print records as JSON."""
    print(json.dumps(value, indent=1, default=vars))


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return rows as aligned columns below headings. On a terminal the last column is wrapped."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    grid = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    for heading in headings:
        grid.add_column(heading, no_wrap=True)
    grid.columns[-1].no_wrap = False
    for row in rows:
        grid.add_row(*map(Text, row))
    console = Console(width=None if sys.stdout.isatty() else 10_000)
    with console.capture() as captured:
        console.print(grid)
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


def wrapped(text: str, indent: int = 0) -> str:
    """Return untrusted text in lines that fit a terminal. All but the first are indented."""
    if not sys.stdout.isatty():
        return printable(text)
    width = max(shutil.get_terminal_size().columns - indent, 30)
    lines = textwrap.wrap(printable(text), width, break_long_words=False, break_on_hyphens=False)
    return f"\n{' ' * indent}".join(lines)


def facts(lines: Sequence[tuple[str, str]]) -> str:
    """Return sentences, each after its label."""
    width = max((len(label) for label, _ in lines), default=0) + 2
    return "\n".join(f"{label:{width}}{wrapped(text, width)}" for label, text in lines)


def relative(stamp: str) -> str:
    """Return a time of the server like ``3 minutes ago``."""
    return (
        f"{words.duration((datetime.now(UTC) - datetime.fromisoformat(stamp)).total_seconds())} ago"
    )


def estimate(stamp: str) -> str:
    """Return an expected time of the server, with how long it is until then."""
    seconds = (datetime.fromisoformat(stamp) - datetime.now(UTC)).total_seconds()
    return f"in about {words.duration(seconds)} ({stamp})" if seconds > 1 else "any moment now"
