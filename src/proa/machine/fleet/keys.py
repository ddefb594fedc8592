"""Create this machine's key for WireGuard. Only root and systemd-networkd can read it."""

from __future__ import annotations

import base64
import os

from proa.machine.fleet import KEY
from proa.machine.system import file_locks
from proa.machine.system.machine import System
from proa.machine.system.openssl import openssl

_PKCS8_X25519 = bytes.fromhex("302e020100300506032b656e04220420")
"""What precedes a raw key in openssl's format (RFC 8410)."""
_SIZE = 32


def create(system: System) -> None:
    """Create the key, unless it exists."""
    with file_locks.acquire(system.run_dir / "fleet-key.lock"):
        if not private_key(system):
            path = system.path(KEY)
            path.parent.mkdir(parents=True, exist_ok=True)
            # A new file gets the directory's group, so no crash leaves a key that networkd lacks.
            system.output("chown", "root:systemd-network", str(path.parent))
            path.parent.chmod(0o2750)
            system.files.replace(path, base64.b64encode(os.urandom(_SIZE)) + b"\n", 0o640)


def private_key(system: System) -> bytes:
    """Return the raw key, or nothing if it is missing or damaged."""
    try:
        key = base64.b64decode(system.text(KEY), validate=True)
    except ValueError:
        return b""
    return key if len(key) == _SIZE else b""


def public_key(system: System) -> str:
    """Return the public key as the map has it, or ""."""
    if not (key := private_key(system)):
        return ""
    formats = ("-inform", "DER", "-outform", "DER")
    public = openssl("pkey", "-pubout", *formats, stdin=_PKCS8_X25519 + key)
    return base64.b64encode(public[-_SIZE:]).decode()
