"""Find Proa's own files: recipe.toml, rootfs/, extensions/, boot/, init.c and attach.c.

A checkout has them in os/. Wheels cannot contain symbolic links, so an installed package has them
in an archive, which hatch_build.py writes.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from proa import paths
from proa.factory import cache, digest
from proa.wire.errors import UserError

_SOURCE = (paths.checkout() or paths.PACKAGE) / "os"
RECIPE = _SOURCE / "recipe.toml"


def directory() -> Path:
    """Return the directory os/. An installed package unpacks it into the cache once."""
    if paths.checkout():
        return _SOURCE
    archive = _SOURCE / "files.tar"
    unpacked = paths.cache_dir() / "os" / digest.of_file(archive)[:16]
    with cache.locked(unpacked.with_name("lock")):
        if not unpacked.exists():
            with cache.scratch(paths.cache_dir()) as work:
                command = ["tar", "-C", str(work), "--no-same-owner", "-xpf", str(archive)]
                result = subprocess.run(command, capture_output=True, text=True, check=False)
                if result.returncode:
                    raise UserError(f"cannot unpack {archive}: {result.stderr.strip()}")
                (work / "os").rename(unpacked)
    return unpacked
