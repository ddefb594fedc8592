"""Builds with the same packages and recipe are identical, whenever and wherever they run."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa import paths
from proa.factory import build, cache
from proa.wire import manifest
from proa.wire.version import parse

pytestmark = pytest.mark.machine


@pytest.fixture
def work() -> Iterator[Path]:
    """Return a directory on the cache's file system, so that finished releases can be moved."""
    with cache.scratch(paths.cache_dir()) as directory:
        yield directory


def release(caches: Path, out: Path, root: Path) -> Path:
    """Build 7.0.0 with the package snapshot in ``caches``."""
    options = build.BuildOptions(
        version=parse("7.0.0"), root_json=root, out=out, cache=caches, compression="lz4"
    )
    return build.build(options, print)


def another_cache(first: Path, second: Path) -> Path:
    """Create a second cache, in which the SDK and the packages must be installed again.

    Both builds use the same packages, because it contains the first cache's snapshot and downloads.
    """
    second.mkdir(parents=True)
    # The copy has a new time stamp, so that it does not expire during this test.
    shutil.copyfile(first / "snapshot", second / "snapshot")
    for name in ("snapshots", "downloads"):
        shutil.copytree(first / name, second / name)
    return second


def test_two_builds_are_identical(work: Path) -> None:
    # The trusted root can be any file.
    root = work / "root.json"
    root.write_text("{}")
    first_release = release(paths.cache_dir(), work / "one", root)
    elsewhere = another_cache(paths.cache_dir(), work / "another" / "cache")
    second_release = release(elsewhere, work / "another" / "two", root)
    first, second = (
        manifest.load((out / manifest.MANIFEST).read_bytes())
        for out in (first_release, second_release)
    )
    assert {*first.files} == {
        *manifest.PAYLOAD_FILES,
        manifest.BOOT,
        "vmlinuz",
        "initrd",
        "disk.raw",
        "sbom.cdx.json",
        "sizes.txt",
        "sizes.json",
        "files.json",
    }
    different = [name for name in first.files if first.files[name] != second.files[name]]
    assert different == []
    assert first == second
