"""The commits in tests/released.txt: their sources, their ``proa`` command, and their releases."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import pytest

from proa import file_locks, paths
from proa.factory import cache
from proa.factory.debian import archive, snapshot
from proa.testbed.site import Site

CHECKOUT = Path(__file__).parents[2]

COMMITS = (CHECKOUT / "tests/released.txt").read_text().split()
"""The oldest comes first."""

BEFORE_0_2_0 = COMMITS[:2]
"""These have no dashboard, no API, no variants and no keys for build machines."""

SINCE_0_2_0 = COMMITS[2:]
"""The ``proa`` command of these can call a server's API."""

STRICT_CLIENTS = COMMITS[2:4]
"""The ``proa`` command of these rejects an answer with an unknown value of an enumeration."""

WITHOUT_APPLICATIONS = COMMITS[:3]
"""The last of these is 0.2.0."""

VERSION = "0.9.0"
"""Lower than 1.0.0, the release of this checkout that other tests build anyway."""

_ADAPTERS = ("system_calls.py", "earlier_python.py")


def sources(commit: str) -> Path:
    """Return a directory with the files of a commit. Skip the test if git does not have it."""
    git = ("git", "-c", f"safe.directory={CHECKOUT}", "-C", str(CHECKOUT))
    if not shutil.which("git"):
        pytest.skip(f"needs git to get the released commit {commit}")
    result = subprocess.run([*git, "cat-file", "-e", commit], capture_output=True, check=False)
    if result.returncode:
        pytest.skip(f"this checkout has no history with the released commit {commit}")
    target = paths.cache_dir() / "released" / commit
    with file_locks.held(target.with_suffix(".lock")):
        if not target.exists():
            with cache.scratch(paths.cache_dir()) as work:
                files = subprocess.check_output([*git, "archive", "--prefix=files/", commit])
                subprocess.run(["tar", "-x", "-C", work], input=files, check=True)
                adapters = ((CHECKOUT / "tests/support" / name).read_text() for name in _ADAPTERS)
                (work / "files/src/sitecustomize.py").write_text("\n".join(adapters))
                (work / "files").rename(target)
    return target


@dataclass(frozen=True)
class OldSite(Site):
    """A site whose commands are those of a released commit. They must not start machines."""

    commit: str

    def _environment(self) -> dict[str, str]:
        return {**super()._environment(), "PYTHONPATH": str(sources(self.commit) / "src")}


def release(site: OldSite, recipe: str = "") -> Path:
    """Return the release that the site's commit builds. Build it if it is not in the cache.

    Without a recipe, it is compressed with lz4, which builds quickly but makes deltas slow.
    """
    packages = snapshot.current(archive.find_mirrors(), site.cache).key
    inputs = f"{packages} {site.commit} {site.root.read_text()}{recipe}"
    key = hashlib.sha256(inputs.encode()).hexdigest()
    cached = site.cache / "releases" / key[:16]
    with file_locks.held(cached.with_name(f".{cached.name}.lock")):
        if not cached.exists():
            options = ("--version", VERSION, "--root", site.root)
            if recipe:
                (site.home / "old.toml").write_text(recipe)
                options += ("--recipe", site.home / "old.toml")
            else:
                options += ("--compression", "lz4")
            site.proa("build", *options, "--out", cached, report=print)
    return cache.used(cached)


def recorded(commit: str, kind: str, find: Callable[[], Iterable[str]]) -> set[str]:
    """Return a list in tests/released/. With PROA_RECORD=1, ``find`` makes one that is missing."""
    file = CHECKOUT / f"tests/released/{commit}-{kind}.txt"
    if not file.exists():
        assert os.environ.get("PROA_RECORD"), f"{file} is missing: run this with PROA_RECORD=1"
        file.write_text("".join(f"{line}\n" for line in sorted(find())))
    return set(file.read_text().splitlines())


def python(files: Path, *arguments: str | Path, stdin: str = "") -> str:
    """Run Python with the package ``proa`` of a checkout, and return its output."""
    environment = {**os.environ, "PYTHONPATH": str(files / "src")}
    command = [sys.executable, "-P", *arguments]
    return subprocess.check_output(command, env=environment, input=stdin, text=True)
