"""Options and output formats that several commands share."""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Iterable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from proa import paths
from proa.wire.errors import UserError

_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}


def add(parser: argparse.ArgumentParser, *names: str, inherited: bool = False) -> None:
    """Add options that several commands have. If ``inherited``, the parent has their defaults."""
    home = paths.data_dir()
    definitions: dict[str, dict[str, Any]] = {
        "--name": {
            "default": "proa",
            "type": machine_name,
            "help": "machine name (default: %(default)s)",
        },
        "--json": {"action": "store_true", "help": "print JSON"},
        "--repo": {
            "type": Path,
            "default": home / "repository",
            "metavar": "DIR",
            "help": "the repository of published releases (default: $PROA_HOME/repository)",
        },
        "--db": {
            "type": Path,
            "default": home / "server.db",
            "metavar": "FILE",
            "help": "the server's database (default: $PROA_HOME/server.db)",
        },
        "--keys": {
            "type": Path,
            "default": home / "keys",
            "metavar": "DIR",
            "help": "the key directory (default: $PROA_HOME/keys)",
        },
        "--passphrase-file": {
            "type": Path,
            "metavar": "FILE",
            "help": "read the passphrase of the offline keys from the first line of FILE",
        },
    }
    for name in names:
        default = {"default": argparse.SUPPRESS} if inherited else {}
        parser.add_argument(name, **definitions[name] | default)


def machine_name(text: str) -> str:
    """Accept a hostname, or the name of a test machine that exists already."""
    label = r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
    existing = (path.parent.name for path in paths.data_dir().glob("machines/*/machine.json"))
    if (len(text) <= 64 and re.fullmatch(rf"{label}(\.{label})*", text)) or text in existing:
        return text
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a hostname; use up to 63 letters, digits and dashes, such as web-1"
    )


def writable_directory(path: Path) -> None:
    """Raise :class:`UserError` unless ``path`` is a writable directory, or can become one."""
    existing = next(one for one in (path, *path.absolute().parents) if os.path.lexists(one))
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        problem = "writable" if existing.is_dir() else "a directory"
        message = f"cannot write to {path}: {existing} is not {problem}"
        raise UserError(message, hint="choose another directory")


def output_directory(path: Path) -> None:
    """Raise :class:`UserError` unless a finished directory can be moved to ``path``."""
    writable_directory(path)
    writable_directory(path.absolute().parent)
    if path.exists() and any(path.iterdir()):
        hint = "choose another directory, or remove this one"
        raise UserError(f"{path} exists and is not empty", hint=hint)
    if path.is_symlink() or path.is_mount():
        hint = "choose a new directory in it"
        raise UserError(f"cannot replace {path}: it is a link or a mount point", hint=hint)


def show_database(args: argparse.Namespace) -> None:
    """Print which database was changed: that of a workstation has no effect on a server."""
    if not args.json:
        sys.stdout.flush()
        where = f"{args.db.absolute()} on {os.uname().nodename}"
        print(f"Changed the database {where}.", file=sys.stderr)


def passphrase(file: Path | None) -> bytes | None:
    """Return the first line of a passphrase file. Error messages never contain it."""
    if file is None:
        return None
    try:
        lines = file.read_bytes().splitlines()
    except OSError as error:
        raise UserError(f"cannot read the passphrase file {file}: {error.strerror}") from None
    if not lines or not lines[0]:
        raise UserError(f"the first line of the passphrase file {file} is empty")
    return lines[0]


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


def size(count: int) -> str:
    """Format a number of bytes, like ``812 B``, ``131 kB`` or ``42.7 MB``."""
    if count < 1000:
        return f"{count} B"
    return f"{count / 1e3:.0f} kB" if count < 999_500 else f"{count / 1e6:.1f} MB"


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
