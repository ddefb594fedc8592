"""Run oidc-provider-mock, an OpenID provider, on loopback.

It needs an older Authlib than Proa, so it runs in its own process. tests/oidc-provider.lock has
that version, and the libraries that requirements.lock lacks.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx

from proa import file_locks, paths
from proa.factory import cache

LOCK = Path(__file__).parents[1] / "oidc-provider.lock"

# It ends when its input is closed, so it cannot outlive the test.
_MAIN = """
import sys
from oidc_provider_mock import run_server_in_thread
with run_server_in_thread(require_client_registration=True, require_nonce=True) as server:
    print(server.server_port, flush=True)
    sys.stdin.read()
"""


@contextlib.contextmanager
def provider() -> Iterator[httpx.Client]:
    """Yield a client whose base URL is the issuer."""
    environment = os.environ | {"PYTHONPATH": str(_installed()), "AUTHLIB_INSECURE_TRANSPORT": "1"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-P", "-c", _MAIN], env=environment, **pipes) as process:
        url = f"http://localhost:{int(process.stdout.readline())}"
        with httpx.Client(base_url=url, trust_env=False) as http:
            yield http


def _installed() -> Path:
    digest = hashlib.sha256(LOCK.read_bytes()).hexdigest()[:16]
    target = paths.cache_dir() / f"oidc-provider-{digest}"
    with file_locks.held(target.with_suffix(".lock")):
        if not target.exists():
            with cache.scratch(paths.cache_dir()) as work:
                pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--no-compile"]
                options = ["--require-hashes", "-r", LOCK, "--target", work / "files"]
                subprocess.run([*pip, *options], check=True)
                (work / "files").rename(target)
    return target
