"""The key for UEFI Secure Boot.

It signs the boot loader and the boot image. A firmware in setup mode has no keys: systemd-boot
stores this one there at the first boot, from the files ``loader/keys/auto`` on the EFI system
partition. It then is the platform key (PK), the key exchange key (KEK), and the only key in the
list of trusted ones (db).

Formats: UEFI specification 2.10, sections 8.2.2 (authenticated variables) and 32.4.1 (lists of
signatures).
"""

from __future__ import annotations

import shutil
import struct
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import UUID

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import pkcs7

from proa import paths
from proa.factory import atomic
from proa.factory.debian.sdk import Sdk
from proa.factory.signing import keys
from proa.factory.signing.keys import KeysError

KEY = "secure-boot.pem"
CERTIFICATE = "secure-boot.crt"

_LIFETIME = timedelta(days=30 * 365)  # firmware ignores it
_GLOBAL = UUID("8be4df61-93ca-11d2-aa0d-00e098032b8c")
_VARIABLES = {"db": UUID("d719b2cb-3d3a-4596-a3bc-dad00e67656f"), "KEK": _GLOBAL, "PK": _GLOBAL}
_X509 = UUID("a5c059a1-94e4-4aa7-87b5-ab155c2bf072")
_PKCS7 = UUID("4aafd29d-68df-49ee-8aa9-347d375665a7")
_OWNER = UUID("7d3b9a5e-2f0c-4d5f-9f5e-6a0e5f6c1b2d")
_ATTRIBUTES = 0x27  # stored, for boot loader and system, signed with a time


@dataclass(frozen=True)
class SecureBoot:
    """The key in a key directory."""

    directory: Path

    @property
    def certificate(self) -> Path:
        return self.directory / CERTIFICATE

    def sign(self, image: Path, tools: Sdk, epoch: int) -> None:
        """Sign an EFI program. The same input gives the same bytes."""
        keys.check_private(self.directory / KEY)
        signed = image.with_name(f"{image.name}.signed")
        with tempfile.TemporaryDirectory() as directory:  # the tools see no other key
            for name in (KEY, CERTIFICATE):
                shutil.copy(self.directory / name, directory)
            tools.run(
                [
                    *("osslsigncode", "sign", "-h", "sha256", "-time", str(epoch)),
                    *("-certs", f"/keys/{CERTIFICATE}", "-key", f"/keys/{KEY}"),
                    *("-in", f"/work/{image.name}", "-out", f"/work/{signed.name}"),
                ],
                work=image.parent,
                binds={"/keys": Path(directory)},
            )
        signed.replace(image)

    def variables(self) -> Mapping[str, bytes]:
        """Return the files from which systemd-boot stores the key in the firmware."""
        certificate = x509.load_pem_x509_certificate(self.certificate.read_bytes())
        key = serialization.load_pem_private_key((self.directory / KEY).read_bytes(), None)
        if not isinstance(key, rsa.RSAPrivateKey):
            raise KeysError(f"{self.directory / KEY} is not an RSA key")
        return {f"{name}.auth": _signed(name, certificate, key) for name in _VARIABLES}


def find(directory: Path) -> SecureBoot | None:
    """Return the key in a key directory, or None if its owner does not use Secure Boot."""
    return SecureBoot(directory) if paths.exists(directory / KEY) else None


def create(directory: Path, now: datetime) -> SecureBoot:
    """Create the key in an existing key directory."""
    if paths.exists(directory / KEY):
        hint = "Machines that trust it would reject releases that are signed with another one."
        raise KeysError(f"{directory} already has a key for Secure Boot", hint=hint)
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Proa Secure Boot")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + _LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    atomic.write(directory / CERTIFICATE, certificate.public_bytes(serialization.Encoding.PEM))
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    atomic.write(directory / KEY, private, mode=0o600)
    return SecureBoot(directory)


def _signed(name: str, certificate: x509.Certificate, key: rsa.RSAPrivateKey) -> bytes:
    """Return the value of a firmware variable with the certificate, signed with its key."""
    encoded = certificate.public_bytes(serialization.Encoding.DER)
    entry = _OWNER.bytes_le + encoded
    value = _X509.bytes_le + struct.pack("<III", 28 + len(entry), 0, len(entry)) + entry
    time = certificate.not_valid_before_utc.astimezone(UTC)
    stamp = struct.pack("<H5B9x", time.year, time.month, time.day, time.hour, time.minute, 0)
    message = b"".join(
        (name.encode("utf-16-le"), _VARIABLES[name].bytes_le, struct.pack("<I", _ATTRIBUTES))
    )
    signature = (
        pkcs7.PKCS7SignatureBuilder()
        .set_data(message + stamp + value)
        .add_signer(certificate, key, hashes.SHA256())
        .sign(
            serialization.Encoding.DER,
            [
                pkcs7.PKCS7Options.Binary,
                pkcs7.PKCS7Options.DetachedSignature,
                pkcs7.PKCS7Options.NoAttributes,
            ],
        )
    )
    head = struct.pack("<IHH", 24 + len(signature), 0x0200, 0x0EF1) + _PKCS7.bytes_le
    return stamp + head + signature + value
