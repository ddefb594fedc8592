"""Fill the caches of a first build on idle processors, while dpkg installs the packages.

The later stages then find most of their work done. They never wait for it, and their results do not
depend on the caches. Large packages are decompressed first, because each is read three times.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from proa.factory import cache, worker
from proa.factory.debian import changelogs, deb, store
from proa.factory.debian.extract import extract
from proa.factory.debian.lock import Lock, Locked
from proa.factory.debian.sdk import Sdk
from proa.factory.image import images, kernel, rootfs
from proa.factory.recipe import Recipe
from proa.progress import Report

_LARGE_BYTES = 500_000
"""Smaller packages have many files, and little to compress."""


@dataclass(frozen=True)
class _Job:
    work: Path
    caches: Path
    tools: Sdk
    removals: Sequence[str]
    large_debs: Sequence[Path]
    all_debs: Sequence[Path]
    copies: Path


@contextlib.contextmanager
def running(plan: Recipe, locked: Lock, tools: Sdk, caches: Path, kept: Path) -> Iterator[Path]:
    """Fill the caches while the body runs, if they are empty.

    Yield the store from which to install: ``kept``, or a decompressed copy of its verified files.
    """
    if any(caches.glob("compression/*/sizes")) or len(os.sched_getaffinity(0)) == 1:
        yield kept
        return
    used = (*locked.system(plan.kernel), *locked.binaries)
    large = [package for package in used if package.size >= _LARGE_BYTES]
    with cache.scratch(caches) as work:
        copies = work / "packages"
        _copy_store(kept, copies, locked.shipped, large)
        job = _Job(
            work=work,
            caches=caches,
            tools=tools,
            removals=rootfs.removals(plan),
            large_debs=[
                store.path(copies, package) for package in large if package.name != rootfs.ICU
            ],
            all_debs=[store.path(kept, package) for package in locked.shipped],
            copies=copies,
        )
        with worker.in_background(_fill, job):
            yield copies


def _copy_store(
    kept: Path, copies: Path, packages: Sequence[Locked], large: Sequence[Locked]
) -> None:
    def copy(package: Locked) -> None:
        make = deb.decompress if package in large else deb.place
        make(store.path(kept, package), store.path(copies, package))

    copies.mkdir()
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        list(pool.map(copy, sorted({*packages}, key=lambda package: -package.size)))
    finally:
        pool.shutdown(cancel_futures=True)


def _fill(job: _Job, report: Report) -> None:
    os.nice(19)
    changelogs.read(job.all_debs, job.caches, job.copies)
    tree = job.work / "tree"
    tree.mkdir()
    extract(job.large_debs, tree)
    rootfs.remove(tree, job.removals)
    rootfs.unpack_modules(tree)
    for vmlinuz in tree.glob("boot/vmlinuz-*-amd64"):
        kernel.recompress(vmlinuz, job.work, job.tools, job.caches, report)
    images.rehearse_usr(job.work, job.tools, job.caches)
