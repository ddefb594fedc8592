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

from proa import file_locks
from proa.factory import cache, system
from proa.factory.debian import snapshot
from proa.factory.recipe import DEFAULT
from proa.factory.signing import keys, secureboot
from proa.progress import Report
from proa.testbed import process, up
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
    site: Site, version: str, report: Report, recipe: str = "", extensions: Sequence[str] = ()
) -> Path:
    """Return release ``version`` of ``site``. Build it if it is not in the cache.

    ``recipe`` is the text of a recipe. By default, Proa's own recipe is used.
    """
    target = site.release(version)
    target.parent.mkdir(parents=True, exist_ok=True)
    target.symlink_to(_ensure(site, version, report, recipe, extensions))
    return target


def _ensure(
    site: Site, version: str, report: Report, recipe: str, extensions: Sequence[str] = ()
) -> Path:
    packages = snapshot.current(snapshot.usual_mirrors(site.cache), site.cache).key
    sources = up.digest_of_sources(site.root.read_text())
    secure_boot = secureboot.find(site.keys)
    certificate = secure_boot.certificate.read_text() if secure_boot else ""
    inputs = (packages, sources, version, recipe, certificate, *extensions)
    if "update_server" in recipe:
        inputs = (*inputs, system.fingerprint(with_server=True))
    key = hashlib.sha256("\0".join(inputs).encode()).hexdigest()[:16]
    cached = site.cache / "releases" / key
    report(f"preparing {version}")
    with file_locks.held(site.cache / "releases" / f".{key}.lock"):
        if not cached.exists():
            file = DEFAULT
            if recipe:
                file = site.home / f"recipe-{version}.toml"
                file.write_text(recipe)
            site.build(version, cached, report, recipe=file, extensions=extensions)
    return cache.used(cached)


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
