"""Sign the Release files of test archives in OpenPGP's format (RFC 4880), without GnuPG.

The keys are for throw-away archives only: they have no passphrase and never expire.
"""

from __future__ import annotations

import base64
import hashlib
import struct
import textwrap

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

# Keys and signatures are dated in the past, so that no clock finds them not valid yet.
_CREATED = struct.pack(">I", 1_700_000_000)
_USER = b"Proa lab <lab@example.invalid>"

_VERSION = 4
_EDDSA = 22
_SHA256 = 8
_ED25519 = bytes.fromhex("092b06010401da470f01")
# Packets
_SIGNATURE = 2
_PUBLIC_KEY = 6
_USER_ID = 13
# Kinds of signatures
_OF_TEXT = 0x01
_OF_USER_ID = 0x13
# Subpackets
_CREATION_TIME = 2
_ISSUER = 16
_KEY_FLAGS = 27
_ISSUER_FINGERPRINT = 33
_CERTIFIES_AND_SIGNS = b"\x03"


def keyring(key: Ed25519PrivateKey) -> bytes:
    """Return the public key as a binary keyring for apt."""
    signed = _hashed_key(key) + b"\xb4" + struct.pack(">I", len(_USER)) + _USER
    flags = _subpacket(_KEY_FLAGS, _CERTIFIES_AND_SIGNS)
    return (
        _packet(_PUBLIC_KEY, _public(key))
        + _packet(_USER_ID, _USER)
        + _signature(key, _OF_USER_ID, signed, flags)
    )


def clearsign(key: Ed25519PrivateKey, text: str) -> bytes:
    """Return ``text`` with a signature, like an InRelease file. No line may start with a dash."""
    lines = [line.rstrip() for line in text.splitlines()]
    signature = _signature(key, _OF_TEXT, "\r\n".join(lines).encode())
    armoured = [
        *("-----BEGIN PGP SIGNED MESSAGE-----", "Hash: SHA256", "", *lines),
        *("-----BEGIN PGP SIGNATURE-----", ""),
        *textwrap.wrap(base64.b64encode(signature).decode(), 64),
        f"={base64.b64encode(_crc24(signature)).decode()}",
        "-----END PGP SIGNATURE-----\n",
    ]
    return "\n".join(armoured).encode()


def _signature(key: Ed25519PrivateKey, kind: int, data: bytes, more: bytes = b"") -> bytes:
    fingerprint = hashlib.sha1(_hashed_key(key), usedforsecurity=False).digest()
    subpackets = (
        _subpacket(_CREATION_TIME, _CREATED)
        + _subpacket(_ISSUER_FINGERPRINT, bytes([_VERSION]) + fingerprint)
        + _subpacket(_ISSUER, fingerprint[-8:])
        + more
    )
    header = struct.pack(">BBBBH", _VERSION, kind, _EDDSA, _SHA256, len(subpackets)) + subpackets
    trailer = struct.pack(">BBI", _VERSION, 0xFF, len(header))
    digest = hashlib.sha256(data + header + trailer).digest()
    value = key.sign(digest)
    numbers = _number(value[:32]) + _number(value[32:])
    return _packet(_SIGNATURE, header + b"\0\0" + digest[:2] + numbers)


def _public(key: Ed25519PrivateKey) -> bytes:
    point = _number(b"\x40" + key.public_key().public_bytes_raw())
    return bytes([_VERSION]) + _CREATED + bytes([_EDDSA]) + _ED25519 + point


def _hashed_key(key: Ed25519PrivateKey) -> bytes:
    public = _public(key)
    return b"\x99" + struct.pack(">H", len(public)) + public


def _packet(tag: int, body: bytes) -> bytes:
    # The old format, by which apt recognises a keyring.
    return bytes([0x80 | tag << 2, len(body)]) + body


def _subpacket(kind: int, body: bytes) -> bytes:
    return bytes([len(body) + 1, kind]) + body


def _number(value: bytes) -> bytes:
    return struct.pack(">H", int.from_bytes(value).bit_length()) + value.lstrip(b"\0")


def _crc24(data: bytes) -> bytes:
    crc = 0xB704CE
    for byte in data:
        crc ^= byte << 16
        for _ in range(8):
            crc = crc << 1 ^ (0x1864CFB if crc & 0x800000 else 0)
    return crc.to_bytes(3)
