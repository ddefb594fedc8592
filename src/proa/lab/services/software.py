"""Take programs from Debian's packages, without installing them or running their scripts.

The result is a small root directory: the chosen files, and the libraries that they need. Its
programs run on any host, and :mod:`proa.lab.services.images` makes container images from it.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from proa.factory import cache
from proa.factory.debian import sdk, snapshot, store
from proa.factory.debian.extract import extract
from proa.factory.debian.locking import Locker
from proa.factory.debian.resolve import Request
from proa.factory.progress import Report
from proa.wire.architecture import HOST
from proa.wire.errors import UserError

_LOADER = f"usr/{HOST.loader}"
_LIBRARIES = f"usr/lib/{HOST.triplet}"
_NEEDED = re.compile(r"^\t(\S+) => (/.+) \(0x", re.MULTILINE)


@dataclass(frozen=True)
class Software:
    """A selection of files from Debian's packages."""

    packages: tuple[str, ...]
    paths: tuple[str, ...]
    """Patterns of the files and directories to take, such as ``usr/bin/pebble*``."""
    without: tuple[str, ...] = ()
    """Patterns of names to leave out of these directories."""
    scripts: Mapping[str, str] = field(default_factory=dict)
    """Additional executable files, by path."""


@dataclass(frozen=True)
class Root:
    """A directory with :class:`Software`. Its name changes with its content."""

    path: Path

    def command(self, program: str, *arguments: str) -> list[str]:
        """Return the command line that runs a program of ``/usr/bin`` on this host."""
        return [*_loader(self.path), str(self.path / "usr/bin" / program), *arguments]


PEBBLE = Software(packages=("pebble",), paths=("usr/bin/pebble*",))
REGISTRY = Software(packages=("docker-registry",), paths=("usr/bin/docker-registry",))
REST_SERVER = Software(packages=("restic-rest-server",), paths=("usr/bin/restic-rest-server",))
WRK = Software(packages=("wrk",), paths=("usr/bin/wrk", f"{_LIBRARIES}/libgcc_s.so.1"))


def ensure(caches: Path, software: Software, report: Report) -> Root:
    """Return the directory with today's version of ``software``. Create it unless it is cached."""
    mirrors = snapshot.usual_mirrors(caches)
    inputs = repr((snapshot.current(mirrors, caches).key, software))
    target = caches / "software" / hashlib.sha256(inputs.encode()).hexdigest()[:16]
    with cache.locked(caches / "software.lock"):
        if not target.exists():
            report(f"unpacking {software.packages[0]}")
            kept = sdk.cached_store(caches)
            locker = Locker(caches, kept, report)
            lock = locker.make(Request(software.packages, tools=()), mirrors=mirrors).lock
            with cache.scratch(caches) as work:
                (work / "all").mkdir()
                extract((store.path(kept, package) for package in lock.packages), work / "all")
                _select(software, work / "all", work / "root")
                target.parent.mkdir(exist_ok=True)
                (work / "root").rename(target)
    return Root(cache.used(target))


def _select(software: Software, tree: Path, root: Path) -> None:
    """Copy the chosen files from ``tree`` to ``root``, with their libraries."""
    (root / _LIBRARIES).mkdir(parents=True)
    for pattern in (_LOADER, *software.paths):
        sources = list(tree.glob(pattern))
        if not sources:
            raise UserError(f"Debian's package {software.packages[0]} has no file {pattern}")
        for source in sources:
            target = root / source.relative_to(tree)
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                ignore = shutil.ignore_patterns(*software.without)
                shutil.copytree(source, target, symlinks=True, ignore=ignore)
            else:
                shutil.copy(source, target)
    for program in list(_programs(root)):
        for name, library in _libraries(program, tree).items():
            if not (root / _LIBRARIES / name).exists():
                shutil.copy(library, root / _LIBRARIES / name)
    for path, text in software.scripts.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
        (root / path).chmod(0o755)


def _programs(root: Path) -> Iterator[Path]:
    """Yield the programs and libraries below ``root``."""
    for file in root.rglob("*"):
        if file.is_file() and not file.is_symlink():
            with file.open("rb") as content:
                if content.read(4) == b"\x7fELF":
                    yield file


def _libraries(program: Path, tree: Path) -> dict[str, str]:
    """Return the files in ``tree`` that a program loads, by name. A static one has none."""
    command = [*_loader(tree), "--list", str(program)]
    listing = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return {name: file for name, file in _NEEDED.findall(listing) if "/" not in name}


def _loader(root: Path) -> list[str]:
    return [str(root / _LOADER), "--inhibit-cache", "--library-path", str(root / _LIBRARIES)]
