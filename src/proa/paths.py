"""Where the `proa` command is, and where it keeps its files: never in the checkout."""

from __future__ import annotations

import os
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent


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


def _base(own: str, xdg: str, fallback: str) -> Path:
    if value := os.environ.get(own):
        return Path(value).absolute()
    if value := os.environ.get(xdg):
        return Path(value).absolute() / "proa"
    return Path.home() / fallback / "proa"
