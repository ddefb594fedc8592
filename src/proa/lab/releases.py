"""Build releases of this checkout for tours and tests, and keep them in the cache.

They trust keys that are stored in the same cache, so that the same sources always make the same
release. Never use these keys for anything else.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from proa import file_locks, paths
from proa.factory import atomic, cache, code, digest, system
from proa.factory.debian import snapshot
from proa.factory.recipe import DEFAULT
from proa.factory.signing import keys, secureboot
from proa.lab import prose
from proa.progress import Report
from proa.testbed import process
from proa.testbed.process import Process
from proa.testbed.site import Site


def make_keys(site: Site, *, secure_boot: bool = False) -> None:
    """Copy the cache's signing keys to ``site``. Create them if they are missing."""
    cached = Site(site.cache / ("lab-secure-boot" if secure_boot else "lab"), site.cache)
    with file_locks.held(site.cache / "lab.lock"):
        if not cached.root.exists():
            shutil.rmtree(cached.keys, ignore_errors=True)
            keys.init(cached.keys, datetime.now(UTC))
        if secure_boot and secureboot.find(cached.keys) is None:
            secureboot.create(cached.keys, datetime.now(UTC))
    shutil.copytree(cached.keys, site.keys)


def provide(
    site: Site,
    version: str,
    report: Report,
    recipe: str = "",
    extensions: Sequence[str] = (),
    *,
    exact: bool = False,
) -> Path:
    """Return release ``version`` of ``site``. Build it if it is not in the cache.

    ``recipe`` is the text of a recipe. By default, Proa's own recipe is used.

    The release may have older comments and docstrings than the checkout. Ask for an ``exact`` one
    to measure a delta, or for the autopilot, which would replace any other.
    """
    target = site.release(version)
    target.parent.mkdir(parents=True, exist_ok=True)
    target.symlink_to(_ensure(site, version, report, recipe, extensions, exact=exact))
    return target


def _ensure(
    site: Site,
    version: str,
    report: Report,
    recipe: str,
    extensions: Sequence[str] = (),
    *,
    exact: bool = False,
) -> Path:
    packages = snapshot.current(snapshot.usual_mirrors(site.cache), site.cache).key
    secure_boot = secureboot.find(site.keys)
    certificate = secure_boot.certificate.read_text() if secure_boot else ""
    inputs = (packages, site.root.read_text(), version, recipe, certificate, *extensions)
    with_server = "update_server" in recipe
    cached = site.cache / "releases" / _key(system.fingerprint(with_server=with_server), *inputs)
    report(f"preparing {version}")
    with file_locks.held(cached.with_name(f".{cached.name}.lock")):
        if cached.exists():
            return cache.used(cached)
        # This file names the last release that was built from the same code.
        note = cached.with_name(".by-code") / _key(_digest_of_code(with_server), *inputs)
        if not exact and note.exists() and (similar := cached.with_name(note.read_text())).exists():
            return cache.used(similar)
        file = DEFAULT
        if recipe:
            file = site.home / f"recipe-{version}.toml"
            file.write_text(recipe)
        site.build(version, cached, report, recipe=file, extensions=extensions)
        note.parent.mkdir(exist_ok=True)
        atomic.write(note, cached.name.encode())
    return cache.used(cached)


def _key(*inputs: str) -> str:
    return hashlib.sha256("\0".join(inputs).encode()).hexdigest()[:16]


def _digest_of_code(with_server: bool) -> str:
    """Return a digest of the same files as :func:`system.fingerprint`, without their prose."""
    files = code.of_build() | code.of_machine() | code.of_kubernetes()
    if with_server:
        files |= code.of_server()
    digests = (
        f"{file.relative_to(paths.PACKAGE)} {prose.digest_without(file.name, file.read_bytes())}"
        for file in sorted(files)
    )
    return _key(digest.of_tree(system.directory()), *digests)


def build_ahead(site: Site, recipes: Mapping[str, str]) -> Process:
    """Build releases in the background, in this order. :func:`provide` waits if necessary.

    ``recipes`` maps versions to the texts of their recipes.
    """
    command = [sys.executable, "-m", "proa.lab.releases", str(site.home), str(site.cache)]
    return process.start(
        [*command, json.dumps(recipes)],
        directory=site.home,
        log=site.home / "builds.log",
        die_with_parent=True,
    )


def main(home: str, caches: str, recipes: str) -> None:
    """Build the releases for :func:`build_ahead`."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    site = Site(Path(home), Path(caches))
    for version, recipe in json.loads(recipes).items():
        _ensure(site, version, print, recipe)


if __name__ == "__main__":
    main(*sys.argv[1:])
