"""Sign files so that `ssh-keygen -Y verify` can check them (OpenSSH, PROTOCOL.sshsig)."""

from __future__ import annotations

import base64
import hashlib
import struct
from pathlib import Path

from securesystemslib.signer import CryptoSigner

from proa.factory.signing import keys

_KIND = b"ssh-ed25519"
_HASH = b"sha512"


def signer(directory: Path, passphrase: bytes | None) -> CryptoSigner:
    """Return the key that signs releases."""
    root = keys.roots(directory)[-1].signed
    return keys.signers(directory, "targets", [root], passphrase=passphrase)[0]


def sign(data: bytes, key: CryptoSigner, namespace: str) -> str:
    """Return the signature of ``data`` for a purpose, the ``namespace``."""
    context = _strings(namespace.encode(), b"", _HASH)
    digest = hashlib.sha512(data).digest()
    signature = bytes.fromhex(key.sign(b"SSHSIG" + context + _strings(digest)).signature)
    blob = b"SSHSIG" + struct.pack(">I", 1) + _strings(_public(key)) + context
    text = base64.encodebytes(blob + _strings(_strings(_KIND, signature))).decode()
    return f"-----BEGIN SSH SIGNATURE-----\n{text}-----END SSH SIGNATURE-----\n"


def allowed_signer(key: CryptoSigner, name: str, namespace: str) -> str:
    """Return the line that makes ssh-keygen accept signatures of this key for a purpose."""
    public = base64.b64encode(_public(key)).decode()
    return f'{name} namespaces="{namespace}" {_KIND.decode()} {public}\n'


def _public(key: CryptoSigner) -> bytes:
    return _strings(_KIND, bytes.fromhex(key.public_key.keyval["public"]))


def _strings(*values: bytes) -> bytes:
    return b"".join(struct.pack(">I", len(value)) + value for value in values)
