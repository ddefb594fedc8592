"""Options that only the commands of a workstation share: keys, test machines and directories."""

from __future__ import annotations

import argparse
import os
import re
from pathlib import Path
from typing import Any

from proa import paths
from proa.cli.common import options
from proa.release.passphrase import read_passphrase
from proa.wire.errors import UserError


def add(parser: argparse._ActionsContainer, *names: str, inherited: bool = False) -> None:
    """Add options that several commands have. If ``inherited``, the parent has their defaults."""
    definitions: dict[str, dict[str, Any]] = {
        "--name": {
            "default": "proa",
            "type": machine_name,
            "help": "machine name (default: %(default)s)",
        },
        "--keys": {
            "type": Path,
            "default": paths.fleet_data_dir() / "keys",
            "metavar": "DIR",
            "help": "the key directory (default: the fleet's, or $PROA_HOME/keys)",
        },
        "--signing": {
            "choices": ("automatic", "manual"),
            "help": "whether the first machine signs releases, or you do with `proa sign`",
        },
        "--passphrase-file": {
            "type": Path,
            "metavar": "FILE",
            "help": "read the passphrase of the offline keys from the first line of FILE",
        },
    }
    options.add_from(definitions, parser, names, inherited)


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
    existing = next(
        ancestor for ancestor in (path, *path.absolute().parents) if os.path.lexists(ancestor)
    )
    if not paths.is_dir(existing) or not os.access(existing, os.W_OK | os.X_OK):
        problem = "writable" if paths.is_dir(existing) else "a directory"
        message = f"cannot write to {path}: {existing} is not {problem}"
        raise UserError(message, hint="choose another directory")


def output_directory(path: Path) -> None:
    """Raise :class:`UserError` unless a finished directory can be moved to ``path``."""
    writable_directory(path)
    writable_directory(path.absolute().parent)
    if paths.exists(path) and any(path.iterdir()):
        hint = "choose another directory, or remove this one"
        raise UserError(f"{path} exists and is not empty", hint=hint)
    if path.is_symlink() or path.is_mount():
        hint = "choose a new directory in it"
        raise UserError(f"cannot replace {path}: it is a link or a mount point", hint=hint)


def passphrase(file: Path | None) -> bytes | None:
    """Return the passphrase in the file of ``--passphrase-file``."""
    return read_passphrase(file)
