"""The store: the package files of recent releases, kept after Debian has dropped them."""

from __future__ import annotations

from pathlib import Path

from proa.factory.debian.lock import Locked

# The store's directory in PROA_HOME.
DIRECTORY = "packages"


def path(directory: Path, locked: Locked) -> Path:
    """Return the file of a package in the store ``directory``."""
    return directory / f"{locked.sha256}.deb"
