"""Fill the caches of a first build on idle processors, while dpkg installs the packages.

The later stages then find most of their work done. They never wait for it, and their results do not
depend on the caches.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.factory import cache, worker
from proa.factory.debian import changelogs, store
from proa.factory.debian.extract import extract
from proa.factory.debian.lock import Lock
from proa.factory.debian.sdk import Sdk
from proa.factory.image import images, kernel, rootfs
from proa.factory.progress import Report
from proa.factory.recipe import Recipe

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


@contextlib.contextmanager
def running(plan: Recipe, locked: Lock, tools: Sdk, caches: Path, kept: Path) -> Iterator[None]:
    """Fill the caches while the body runs, if they are empty. ``kept`` is the store."""
    if any(caches.glob("compression/*/sizes")) or len(os.sched_getaffinity(0)) == 1:
        yield
        return
    large = [
        package
        for package in locked.system(plan.kernel)
        if package.size >= _LARGE_BYTES and package.name != rootfs.ICU
    ]
    with cache.scratch(caches) as work:
        job = _Job(
            work=work,
            caches=caches,
            tools=tools,
            removals=rootfs.removals(plan),
            large_debs=[store.path(kept, package) for package in large],
            all_debs=[store.path(kept, package) for package in locked.shipped],
        )
        with worker.in_background(_fill, job):
            yield


def _fill(job: _Job, report: Report) -> None:
    os.nice(19)
    tree = job.work / "tree"
    tree.mkdir()
    extract(job.large_debs, tree)
    rootfs.remove(tree, job.removals)
    rootfs.unpack_modules(tree)
    images.rehearse_usr(job.work, job.tools, job.caches)
    for vmlinuz in tree.glob("boot/vmlinuz-*"):
        kernel.recompress(vmlinuz, job.work, job.tools, job.caches, report)
    changelogs.read(job.all_debs, job.caches)
