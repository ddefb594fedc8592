"""Download locked packages to the store.

Downloads pass through the cache, and the store has hard links to them. Stores that share a cache
therefore download each package once, and share its disk space.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from proa import file_locks
from proa.factory import cache
from proa.factory.debian import apt, archive, deb, snapshot, store
from proa.factory.debian.index import Index
from proa.factory.debian.lock import Locked
from proa.progress import Report
from proa.wire.errors import UserError

STAGE = "downloading the packages"

# How many files apt downloads in one call. It reports no progress by itself.
_BATCH = 96

# apt's errors about files that the mirror no longer has, or has with other content.
_MISSING = re.compile(r" 40[34] | 410 |File not found|Hash Sum mismatch|unexpected size")


class Gone(UserError):
    """Debian has dropped packages, and the store does not have them."""


def fill(
    packages: Iterable[Locked],
    directory: Path,
    caches: Path,
    index: Callable[[], Index],
    report: Report,
) -> None:
    """Verify these packages in the store ``directory``, and add those that are missing or damaged.

    Only a download calls ``index``, or reads the mirror.
    """
    missing = _lacking(list(packages), lambda package: store.path(directory, package))
    if not missing:
        return
    downloads = caches / "downloads/apt"
    downloads.mkdir(parents=True, exist_ok=True)
    directory.mkdir(parents=True, exist_ok=True)
    with file_locks.held(caches / "downloads.lock"):
        needed = _lacking(missing, lambda package: downloads / deb.file_name(package))
        for package in {*missing} - {*needed}:
            deb.place(downloads / deb.file_name(package), store.path(directory, package))
        if needed:
            _download(needed, directory, caches, index(), report)


def _lacking(packages: Sequence[Locked], file: Callable[[Locked], Path]) -> list[Locked]:
    with ThreadPoolExecutor(4) as pool:
        intact = list(pool.map(deb.is_intact, map(file, packages), packages))
    return [package for package, is_intact in zip(packages, intact, strict=True) if not is_intact]


def _download(
    packages: Sequence[Locked], directory: Path, caches: Path, index: Index, report: Report
) -> None:
    located = [index.find(package) or package for package in packages]
    mirrors = archive.find_mirrors()
    urls = {suite: url for url, suite in mirrors.suites()}
    report(STAGE)
    with cache.scratch(caches) as work:
        for start in range(0, len(located), _BATCH):
            batch = located[start : start + _BATCH]
            files = []
            for package in batch:
                url = f"{urls.get(package.suite, mirrors.archive)}/{package.filename}"
                files.append((url, store.path(work, package), package.sha256))
            output = apt.download(files, mirrors, work)
            failed = _lacking(batch, lambda package: store.path(work, package))
            for package in {*batch} - {*failed}:
                file = store.path(work, package)
                deb.place(file, caches / "downloads/apt" / deb.file_name(package))
                deb.place(file, store.path(directory, package))
            if failed:
                raise _failure(failed, output, index, directory)
            report(f"{STAGE}: {start + len(batch)} of {len(located)}")


def _failure(failed: Sequence[Locked], output: str, index: Index, directory: Path) -> UserError:
    if not _MISSING.search(output):
        message = f"cannot download the packages:\n{apt.tail(output)}"
        return snapshot.Unreachable(message, hint=snapshot.FETCH_HINT)
    if dropped := [package for package in failed if not index.find(package)]:
        return Gone(
            f"neither the Debian mirror nor {directory} has {_names(dropped)}",
            hint="copy that directory from the computer that built the release, or update the lock",
        )
    return snapshot.OutdatedSnapshot(
        f"the mirror does not have packages that are in its index: {_names(failed)}",
        hint="the mirror has newer packages, or is being updated; try again later with --refresh",
    )


def _names(packages: Sequence[Locked]) -> str:
    names = ", ".join(f"{package.name} {package.version}" for package in packages[:3])
    return f"{names} and others" if packages[3:] else names
