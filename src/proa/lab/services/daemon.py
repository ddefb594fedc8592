"""Run a server of the lab in the background, with a certificate if it needs one."""

from __future__ import annotations

import contextlib
import ipaddress
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from proa.testbed import process
from proa.wire.errors import UserError

_START_SECONDS = 120


@contextlib.contextmanager
def running(
    command: Sequence[str], log: Path, *, ready: str, environment: Mapping[str, str] | None = None
) -> Iterator[None]:
    """Run a command in the directory of ``log``, and wait until it has printed ``ready``."""
    server = process.start(
        command, directory=log.parent, log=log, die_with_parent=True, environment=environment
    )
    try:
        end = time.monotonic() + _START_SECONDS
        while ready not in log.read_text():
            if not process.is_running(server) or time.monotonic() > end:
                raise UserError(f"the lab's {log.stem} did not start:\n{log.read_text()}")
            time.sleep(0.02)
        yield
    finally:
        process.stop(server, grace=0)


def make_certificate(directory: Path, addresses: Sequence[str]) -> tuple[Path, Path]:
    """Write a self-signed certificate for IP addresses. Return its file, and that of its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string(f"CN=Proa lab {directory.name}")
    alternatives = [x509.IPAddress(ipaddress.ip_address(address)) for address in addresses]
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(issuer_name=name, subject_name=name, public_key=key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=30))
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    certificate_file = directory / "certificate.pem"
    certificate_file.write_bytes(certificate.public_bytes(pem))
    key_file = directory / "key.pem"
    key_file.write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return certificate_file, key_file
