"""Find Proa's own files: recipe.toml, rootfs/, extensions/, boot/, init.c and attach.c.

A checkout has them in os/. Wheels cannot contain symbolic links, so an installed package has them
in an archive, which hatch_build.py writes.
"""

from __future__ import annotations

import hashlib
import tarfile
from pathlib import Path

from proa import file_locks, paths
from proa.factory import cache, code, digest
from proa.wire.errors import UserError

_SOURCE = (paths.checkout() or paths.PACKAGE) / "os"
RECIPE = _SOURCE / "recipe.toml"


def directory() -> Path:
    """Return the directory os/. An installed package unpacks it into the cache once."""
    if paths.checkout():
        return _SOURCE
    archive = _SOURCE / "files.tar"
    unpacked = paths.cache_dir() / "os" / digest.of_file(archive)[:16]
    with file_locks.held(unpacked.with_name("lock")):
        if not unpacked.exists():
            with cache.scratch(paths.cache_dir()) as work:
                _unpack(archive, work)
                (work / "os").rename(unpacked)
    return unpacked


def _unpack(archive: Path, target: Path) -> None:
    """Unpack Proa's own archive. A laptop needs no program for that."""
    try:
        with tarfile.open(archive) as tar:
            tar.extractall(target, filter="fully_trusted")  # noqa: S202 - it has absolute links
    except (OSError, tarfile.TarError) as error:
        raise UserError(f"cannot unpack {archive}: {error}") from None


def fingerprint(*, with_server: bool = False) -> str:
    """Return a sha256 of the files of Proa that a release contains or is built by.

    If it changes, the autopilot ships a new release. It is the same for a checkout and for the
    package that is installed from it.
    """
    # These only provide the host of a build, which does not affect the result.
    host = ("builder.sh", "debian-archive-keyring.gpg")
    unused = host if with_server else (*host, "server")
    total = hashlib.sha256(digest.of_tree(directory(), without=unused).encode())
    files = code.of_build() | code.of_machine() | code.of_kubernetes()
    if with_server:
        files |= code.of_server()
    for file in sorted(files):
        total.update(f"{file.relative_to(paths.PACKAGE)} {digest.of_file(file)}\n".encode())
    return total.hexdigest()
