"""The limits of a patch, its error, and access to the old file."""

from __future__ import annotations

from collections.abc import Callable

from proa.wire.payload.bytecode import PayloadError

# Copies are processed in pieces of this size, in bytes. This is part of the format: references
# across two pieces are not predicted.
PIECE = 1 << 16

MAX_FILE = 1 << 40
MAX_COPIES = 1 << 22
MAX_SECTIONS = 4096
MAX_SEGMENTS = 64
MAX_BTF = 8 << 20

Reader = Callable[[int, int], bytes]
Stream = Callable[[int], bytes]


class PatchError(PayloadError):
    """The patch is damaged, or does not fit the old file."""


def read_old(old: Reader, offset: int, count: int, size: int) -> bytes:
    if count < 0 or offset < 0 or offset + count > size:
        raise PatchError("the old file's headers point outside it")
    data = old(offset, count) if count else b""
    if len(data) != count:
        raise PatchError("the old file is shorter than it should be")
    return data
