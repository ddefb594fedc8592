"""Where the `proa` command is, and where it keeps its files: never in the checkout."""

from __future__ import annotations

import os
import re
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent
FLEET_FILE = "proa-fleet.json"


def checkout() -> Path | None:
    """Return the checkout that this code runs from, or None for an installed package."""
    return None if (PACKAGE / "os").is_dir() else PACKAGE.parents[1]


def command() -> str:
    """Return what the user types to run this program: ``proa``, or the path of the launcher."""
    return os.environ.get("PROA_COMMAND", "proa")


def cache_dir() -> Path:
    """Return the directory for files that can be created again, such as build tools."""
    return _base("PROA_CACHE", "XDG_CACHE_HOME", ".cache")


def data_dir() -> Path:
    """Return the directory for files that cannot: keys, repository, database, machines."""
    return _base("PROA_HOME", "XDG_DATA_HOME", ".local/share")


def fleet_file() -> Path | None:
    """Return the file of the fleet in ``$PROA_FLEET``, the current directory or a parent."""
    if (chosen := os.environ.get("PROA_FLEET")) is not None:
        directories = [Path(chosen).absolute()] if chosen else []
    else:
        try:
            directories = [Path.cwd(), *Path.cwd().parents]
        except FileNotFoundError:
            return None
    files = (directory / FLEET_FILE for directory in directories)
    # In a parent such as /tmp, another user could leave a file that leads to other machines.
    readable = (file for file in files if os.access(file, os.R_OK))
    return next((file for file in readable if chosen or file.stat().st_uid == os.getuid()), None)


def fleet_data_dir() -> Path:
    """Return the directory with the keys and logins: each fleet's directory has its own."""
    if (file := fleet_file()) is None:
        return data_dir()
    if found := re.search(rb'"id"\s*:\s*"([0-9a-f]{12})"', file.read_bytes()):
        return data_dir() / "fleets" / found[1].decode()
    raise OSError(None, "it is damaged; restore it from git", str(file))


def _base(own: str, xdg: str, fallback: str) -> Path:
    if value := os.environ.get(own):
        return Path(value).absolute()
    if value := os.environ.get(xdg):
        return Path(value).absolute() / "proa"
    return Path.home() / fallback / "proa"
