"""Extract Debian packages without running their scripts. This needs no root."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from proa.factory.debian import apt
from proa.wire.errors import UserError

_EXTRACT = """
set -o pipefail
dpkg-deb --fsys-tarfile "$1" |
    tar --extract --directory "$2" --no-same-owner --same-permissions --keep-directory-symlink \\
        --exclude=./usr/share/{doc,info,locale,man}/*
"""


def extract(debs: Iterable[Path], tree: Path) -> None:
    """Extract packages to the directory ``tree`` on all processors, without documentation."""
    largest_first = sorted(debs, key=lambda deb: deb.stat().st_size, reverse=True)
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        list(pool.map(lambda deb: _extract(deb, tree), largest_first))
    finally:
        pool.shutdown(cancel_futures=True)


def _extract(deb: Path, tree: Path) -> None:
    command = ["bash", "-f", "-c", _EXTRACT, "extract", str(deb), str(tree)]
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if result.returncode != 0:
        raise UserError(f"cannot extract the package {deb}:\n{apt.tail(result.stderr)}")
