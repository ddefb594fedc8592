"""Make and keep patches of files.

Patches are kept by the hashes of the old and the new file. Releases with the same change share
them, and an interrupted run continues with them.
"""

from __future__ import annotations

import hashlib
import os
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import zstandard

from proa.factory.payload import patch
from proa.wire.payload import patch as wire
from proa.wire.payload.bytecode import PayloadError, Reader, Writer
from proa.wire.payload.format import MAX_CONTROL

# The largest compressed patch. Larger ones are split, because a machine holds a patch in memory.
LIMIT = 5 << 20
# Bytes of each part of a file without an old version.
LITERAL = 8 << 20

_MAX = 1 << 32


def _revision() -> str:
    """Return a hash of the code that makes and applies patches.

    Both must predict the same bytes, so patches of older code cannot be used.
    """
    digest = hashlib.sha256()
    for source in (Path(patch.__file__), *sorted(Path(wire.__file__).parent.glob("*.py"))):
        digest.update(source.read_bytes())
    return digest.hexdigest()


_REVISION = _revision()


@dataclass(frozen=True)
class SizedPatch:
    """A patch for the next ``extents`` extents of a file, with its approximate compressed size."""

    extents: int
    size: int
    patch: patch.Patch
    weight: int


def key(old: bytes | None, new: bytes) -> str:
    """Return the name of the patch between files with these sha256 hashes."""
    text = f"{_REVISION} {old.hex() if old else '-'} {new.hex()}"
    return hashlib.sha256(text.encode()).hexdigest()


def load(store: Path, name: str) -> list[SizedPatch] | None:
    """Return a kept patch, or None if it is missing or damaged."""
    try:
        data = (store / name[:2] / name).read_bytes()
        if hashlib.sha256(data[:-32]).digest() != data[-32:]:
            return None
        read = Reader(data[:-32], "a kept patch")
        return [
            SizedPatch(
                read.number("extents", _MAX),
                read.number("size", _MAX),
                patch.Patch(*(read.data(stream, _MAX) for stream in patch.Patch._fields)),
                read.number("weight", _MAX),
            )
            for _ in range(read.count("parts", 6))
        ]
    except (OSError, PayloadError):
        return None


def save(store: Path, name: str, parts: Sequence[SizedPatch]) -> None:
    """Save a patch. Its file appears when it is complete."""
    out = Writer()
    out.number(len(parts))
    for part in parts:
        out.number(part.extents, part.size)
        for data in part.patch:
            out.data(data)
        out.number(part.weight)
    path = store / name[:2] / name
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{name}.{os.getpid()}")
    temporary.write_bytes(out.done() + hashlib.sha256(out.done()).digest())
    temporary.replace(path)


def make(
    old: bytes, new: bytes, extents: Sequence[int], kernel: patch.Steps | None = None
) -> list[SizedPatch]:
    """Return the patch from ``old`` to ``new``, which may consist of several parts.

    Parts end at extents of the new file, whose uncompressed sizes are ``extents``. For modules,
    ``kernel`` is what has changed in all modules of the kernel.
    """
    if not old:
        return [_literal(new[start:end], count) for count, start, end in _cuts(extents, LITERAL)]
    complete = wrap(patch.make(old, new, kernel=kernel), len(extents), len(new))
    if complete.weight <= LIMIT and len(complete.patch.control) <= MAX_CONTROL:
        return [complete]
    parts = -(-max(complete.weight, len(complete.patch.control)) // (LIMIT // 2))
    # Searching again for each part would sort the whole old file each time.
    copies = wire.read_control(complete.patch.control, len(new)).copies
    return [
        wrap(
            patch.from_copies(old, new[start:end], patch.cut(copies, start, end)),
            count,
            end - start,
        )
        for count, start, end in _cuts(extents, -(-len(new) // parts))
    ]


def make_metadata(old: bytes, new: bytes) -> SizedPatch:
    """Return the patch of a file system's metadata.

    A file that grows adds the same amount to thousands of addresses, and some of these sums carry
    into the second byte. If every run includes that byte, only the differences depend on the carry,
    and the gaps and lengths of the runs compress better.
    """
    if not old:
        return _literal(new, 1)
    return wrap(patch.from_copies(old, new, patch.match(old, new), shortest_run=2), 1, len(new))


def literal_counts(extents: Sequence[int]) -> list[int]:
    """Return how many extents each part of a file without an old version has."""
    return [count for count, _, _ in _cuts(extents, LITERAL)]


def _literal(data: bytes, extents: int) -> SizedPatch:
    # A full payload has hundreds of megabytes of these, too much for zlib.
    return SizedPatch(extents, len(data), patch.make(b"", data), len(zstandard.compress(data, 1)))


def make_whole(old: bytes, new: bytes) -> SizedPatch:
    """Return the patch from ``old`` to ``new`` in one part, however large it is."""
    return wrap(patch.make(old, new), 1, len(new))


def wrap(file_patch: patch.Patch, extents: int, size: int) -> SizedPatch:
    """Return a patch with its approximate compressed size."""
    weight = sum(len(zlib.compress(data, 1)) for data in file_patch)
    return SizedPatch(extents, size, file_patch, weight)


def _cuts(extents: Sequence[int], size: int) -> list[tuple[int, int, int]]:
    """Split extents into parts of about ``size`` bytes: (number of extents, start, end)."""
    cuts = []
    count = 0
    start = 0
    end = 0
    for plain in extents:
        if count and end + plain - start > size:
            cuts.append((count, start, end))
            count = 0
            start = end
        count = count + 1
        end = end + plain
    return [*cuts, (count, start, end)]
