"""Find Proa's own files: recipe.toml, rootfs/, extensions/, boot/, init.c and attach.c.

A checkout has them in os/. Wheels cannot contain symbolic links, so an installed package has them
in an archive, which hatch_build.py writes.
"""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Iterable
from pathlib import Path

from proa import file_locks, paths
from proa.factory import cache, digest
from proa.wire.errors import UserError

_SOURCE = (paths.checkout() or paths.PACKAGE) / "os"
RECIPE = _SOURCE / "recipe.toml"

# The code that a release contains, and the code that builds it.
_RELEASE_CODE = ("__init__.py", "factory", "machine", "wire")
SERVER_CODE = (
    "file_locks.py",
    "paths.py",
    "progress.py",
    "cli",
    "client",
    "factory",
    "fleet",
    "release",
    "server",
)
"""What a release with the update server also contains."""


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
            # Newer Pythons would reject its absolute links, and 3.11.2 has no argument `filter`.
            tar.extraction_filter = lambda member, _: member
            tar.extractall(target)  # noqa: S202
    except (OSError, tarfile.TarError) as error:
        raise UserError(f"cannot unpack {archive}: {error}") from None


def fingerprint(*, with_server: bool = False) -> str:
    """Return a sha256 of everything in Proa that a release depends on: os/ and some of the code.

    It is the same for a checkout and for the package that is installed from it.
    """
    total = hashlib.sha256(digest.of_tree(directory()).encode())
    files = [file for file in code_files(_RELEASE_CODE) if file.suffix in (".py", ".c")]
    for file in (*files, *code_files(SERVER_CODE if with_server else ())):
        total.update(f"{file.relative_to(paths.PACKAGE)} {digest.of_file(file)}\n".encode())
    return total.hexdigest()


def code_files(names: Iterable[str]) -> list[Path]:
    """Return the files of these modules and packages of Proa, without caches and hidden files."""
    tops = [paths.PACKAGE / name for name in names]
    candidates = [*tops, *(path for top in tops for path in top.rglob("[!.]*"))]
    return sorted(
        path for path in candidates if path.is_file() and path.parent.name != "__pycache__"
    )
