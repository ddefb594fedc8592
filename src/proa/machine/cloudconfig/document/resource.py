"""Content that a document refers to with a ``data:`` URL or a URL to download."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from proa.machine.cloudconfig.document import Refused
from proa.machine.cloudconfig.document.parse import decompress, unbase64
from proa.wire.record import dataclass, field

_BROKEN_ESCAPE = r"%(?![0-9A-Fa-f]{2})"
DIGEST = r"sha512-[0-9a-f]{128}|sha256-[0-9a-f]{64}"


@dataclass(frozen=True)
class Resource:
    """A URL to download, and how to decompress and verify the content."""

    url: str = field(repr=False)  # it may hold a password
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    verification: str | None = None
    """``sha512-…`` or ``sha256-…`` in lower-case hex, of the decompressed content."""
    compression: str | None = None
    """``gzip`` or ``None``."""

    def opened(self, pieces: Iterable[bytes], limit: int) -> Iterator[bytes]:
        """Decompress and verify downloaded data piece by piece.

        Raise :class:`Refused` if it is larger than ``limit``, or at the end if the hash is wrong.
        """
        name, _, expected = (self.verification or "sha256-").partition("-")
        import hashlib  # few files come over the network

        digest = hashlib.new(name)
        total = 0
        for piece in decompress(pieces) if self.compression == "gzip" else pieces:
            total += len(piece)
            if total > limit:
                raise Refused(f"it is larger than {limit // 1024} KiB")
            digest.update(piece)
            yield piece
        if expected and digest.hexdigest() != expected:
            raise Refused(f"its {name} does not match the verification hash")

    def content(self, data: bytes, limit: int) -> bytes:
        """Decompress and verify data that was downloaded as a whole."""
        return b"".join(self.opened((data,), limit))


def data_url(url: str) -> bytes:
    """Decode a ``data:`` URL (RFC 2397); raise :class:`Refused` if it is invalid."""
    from urllib.parse import unquote_to_bytes  # only documents with such addresses pay for it

    head, comma, body = url.partition(",")
    if not comma:
        raise Refused("a data: URL needs a comma before its data")
    if re.search(_BROKEN_ESCAPE, body):
        raise Refused("% must be followed by two hexadecimal digits in a data: URL")
    data = unquote_to_bytes(body)
    if head.lower().endswith(";base64"):
        unwrapped = unbase64(data.decode("latin-1"))
        if unwrapped is None:
            raise Refused("the data: URL does not contain valid base64")
        return unwrapped
    return data
