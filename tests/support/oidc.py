"""Run oidc-provider-mock, an OpenID provider, on loopback."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator

import httpx

# It has its own process, because only it may use Authlib without TLS. It ends when its input is
# closed, so it cannot outlive the test.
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
    environment = os.environ | {"AUTHLIB_INSECURE_TRANSPORT": "1"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-P", "-c", _MAIN], env=environment, **pipes) as process:
        url = f"http://localhost:{int(process.stdout.readline())}"
        with httpx.Client(base_url=url, trust_env=False) as http:
            yield http
