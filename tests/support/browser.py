"""Drive Debian's Chromium with Playwright, and check pages with axe-core.

Both are installed in the cache, because users of ./proa need neither.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

from proa import paths

LOCK = Path(__file__).parents[1] / "playwright.lock"
AXE = "axe-core@4.14.1"
AXE_SHA256 = "29348999450cdf2849a8e70b7912fc2da85a849da39c0d0d5394f51d4a9ed95c"

DESKTOP = {"viewport": {"width": 1100, "height": 760}}
PHONE = {"viewport": {"width": 360, "height": 740}, "is_mobile": True, "has_touch": True}


@functools.cache
def _installed() -> Path:
    key = hashlib.sha256(LOCK.read_bytes() + f"{AXE} {sys.version}".encode()).hexdigest()[:16]
    directory = paths.cache_dir() / f"browser-{key}"
    if not directory.exists():
        with tempfile.TemporaryDirectory(dir=paths.cache_dir()) as scratch:
            new = Path(scratch, "new")
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
            subprocess.run([*pip, "--require-hashes", "-r", LOCK, "--target", new], check=True)
            subprocess.run(["npm", "pack", AXE], cwd=scratch, check=True, capture_output=True)
            with tarfile.open(next(Path(scratch).glob("*.tgz"))) as archive:
                script = archive.extractfile("package/axe.min.js").read()
            assert hashlib.sha256(script).hexdigest() == AXE_SHA256
            (new / "axe.js").write_bytes(script)
            new.rename(directory)
    sys.path.append(str(directory))
    return directory


def playwright():
    """Return the module ``playwright.sync_api``."""
    _installed()
    return importlib.import_module("playwright.sync_api")


@contextlib.contextmanager
def chromium() -> Iterator:
    """Yield a browser that reaches only loopback."""
    with playwright().sync_playwright() as driver:
        offline = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        options = {"executable_path": shutil.which("chromium"), "args": [offline]}
        with driver.chromium.launch(**options) as browser:
            yield browser


def violations(page) -> list[str]:
    """Return what axe-core finds on a page, unless its impact is minor."""
    page.evaluate((_installed() / "axe.js").read_text())
    results = page.evaluate("axe.run({resultTypes: ['violations']})")["violations"]
    return [
        f"{one['id']} ({one['impact']}): {one['nodes'][0]['html'][:200]}"
        for one in results
        if one["impact"] != "minor"
    ]
