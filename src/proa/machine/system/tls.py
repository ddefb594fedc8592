"""TLS for all clients on the machine. They accept the same certificates as curl."""

from __future__ import annotations

import ssl
from pathlib import Path

_FLEET_SERVER = Path("/etc/proa/fleet/server.crt")
"""The certificate of the fleet's first machine. It is valid only for that machine's address."""


def client_context(
    authority: str | Path = "", certificate: str | Path = "", key: str | Path = ""
) -> ssl.SSLContext:
    """Return a context that verifies servers, or raise OSError if a file is unusable.

    It trusts only the file ``authority``, or else what the machine trusts at this moment.
    ``certificate`` and ``key`` are the files with which the client identifies itself.
    """
    for file in (authority, certificate, certificate and key):
        if file:
            Path(file).open("rb").close()  # the errors of ssl do not name the file
    context = ssl.create_default_context(cafile=authority or None)
    # Python 3.13 also sets VERIFY_X509_STRICT, which rejects what `openssl req -x509` makes.
    # With a partial chain, it is enough to trust an intermediate authority or the server itself.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    if not authority and _FLEET_SERVER.exists():
        context.load_verify_locations(_FLEET_SERVER)
    if certificate:
        context.load_cert_chain(certificate, key or None)
    return context
