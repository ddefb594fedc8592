"""Check whether a firmware with Secure Boot will start a boot image."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

from proa.machine.system.machine import System

_VARIABLES = "/sys/firmware/efi/efivars"
_ENABLED = f"{_VARIABLES}/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"
_TRUSTED = f"{_VARIABLES}/db-d719b2cb-3d3a-4596-a3bc-dad00e67656f"
_ATTRIBUTES = 4  # bytes before the value of each variable
_X509 = bytes.fromhex("a159c0a5e494a74a87b5ab155c2bf072")
_LARGEST_SIGNATURE = 64 << 10


def is_enabled(system: System) -> bool:
    enabled = system.path(_ENABLED)
    return enabled.exists() and enabled.read_bytes()[_ATTRIBUTES:] == b"\1"


def will_start(system: System, image: Path) -> bool:
    """Return whether the firmware trusts the certificate of a boot image."""
    with image.open("rb") as file:
        file.seek(max(0, image.stat().st_size - _LARGEST_SIGNATURE))
        return trusts(system, [file.read()])


def trusts(system: System, pieces: Iterable[bytes]) -> bool:
    """Return whether the firmware trusts a certificate in these bytes, or trusts everything.

    This prevents a boot that is sure to fail. The firmware checks the signature itself.
    """
    if not is_enabled(system):
        return True
    certificates = list(_certificates(system.path(_TRUSTED).read_bytes()[_ATTRIBUTES:]))
    return any(certificate in piece for piece in pieces for certificate in certificates)


def _certificates(lists: bytes) -> Iterator[bytes]:
    """Yield the certificates in the firmware's lists of signatures (UEFI 2.10, 32.4.1)."""
    while len(lists) >= 28:
        size, header, entry_size = struct.unpack_from("<III", lists, 16)
        if size < 28 or entry_size <= 16:
            return
        if lists.startswith(_X509):
            for at in range(28 + header, min(size, len(lists)) - entry_size + 1, entry_size):
                yield lists[at + 16 : at + entry_size]
        lists = lists[size:]
