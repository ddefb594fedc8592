"""Fuzz the code that reads payloads.

``fuzz.search`` runs it under atheris. ``python -m fuzz.readers DIRECTORY`` writes valid inputs to
start from. ``tests/fuzz/corpus`` contains the inputs that cover the most code, and a unit test
replays them.
"""

from __future__ import annotations

import functools
import io
import struct
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from fuzz import write_seeds
from proa.wire.payload import erofs, patch
from proa.wire.payload import format as form
from proa.wire.payload.bytecode import PayloadError
from proa.wire.payload.codec import Codec
from proa.wire.payload.format import Image, Packing, Section
from proa.wire.payload.unpack import Resources, held, unpack
from support import payload_samples

CORPUS = Path(__file__).with_name("corpus")

# Stop after this many bytes of output. A machine stops at the size that the payload declares.
_MOST = 4 << 20


def run_input(data: bytes) -> str:
    """Pass ``data`` to the reader that its first byte selects, and return the result.

    Any exception except the readers' own is a bug.
    """
    if not data:
        return "nothing"
    reader = _READERS[data[0] % len(_READERS)]
    try:
        reader(data[1:])
    except (PayloadError, patch.PatchError, erofs.ErofsError, OSError) as error:
        return f"{reader.__name__}: {type(error).__name__}"
    return f"{reader.__name__}: read"


def _head(data: bytes) -> None:
    head = form.load_head(data)
    assert form.load_head(form.dump_head(head)) == head


def _blob(data: bytes) -> None:
    """Read a blob."""
    _take(_only(PayloadError, unpack(held(data), _resources())))


def _group(data: bytes) -> None:
    """Read a blob with uncompressed sections: a plan, then three streams for each lane."""
    parts = _cut(data)
    if len(parts) % 3 != 1 or len(parts) > 1 + 3 * form.MAX_LANES:
        return
    sections = [(Section(Packing.NONE, len(part), len(part)), part) for part in parts]
    lanes = [sections[n : n + 3] for n in range(1, len(sections), 3)]
    _take(_only(PayloadError, unpack(held(form.dump_blob(sections[0], lanes)), _resources())))


def _plan(data: bytes) -> None:
    plan = form.load_plan(data)
    assert form.load_plan(form.dump_plan(plan)) == plan


def _patch(data: bytes) -> None:
    """Apply a patch. The data is control, diff, extra, the new size, and the old file."""
    parts = _cut(data)
    if len(parts) != 5:
        return
    control, diff, extra, size, old = parts
    new_size = int.from_bytes(size, "little")
    pieces = patch.apply(
        control,
        io.BytesIO(diff).read,
        io.BytesIO(extra).read,
        lambda offset, count: old[offset : offset + count],
        new_size,
    )
    written = _take(_only(patch.PatchError, pieces))
    assert written is None or written == new_size


def _erofs(data: bytes) -> None:
    """Read an image with changes. Each has two bytes of offset, a byte of length, and new data."""
    image = bytearray(_image())
    at = 0
    while at + 3 < len(data):
        offset, count = struct.unpack_from("<HB", data, at)
        change = data[at + 3 : at + 3 + count]
        image[offset : offset + len(change)] = change
        at += 3 + count
    size = len(image)
    parsed = erofs.Image(lambda offset, count: bytes(image[offset : offset + count]), size)
    left = _MOST
    codec = Codec()
    for entry in parsed.walk():
        extents = parsed.extents(entry.inode)
        left -= entry.inode.size
        if entry.is_file and left > 0:
            file = erofs.PlainFile(
                lambda offset, count: bytes(image[offset : offset + count]), extents, codec
            )
            for start in range(0, file.size, 1 << 18):
                file.read(start, 1 << 18)


_READERS: Sequence[Callable[[bytes], None]] = (_head, _blob, _group, _plan, _patch, _erofs)


def _cut(data: bytes) -> list[bytes]:
    """Split ``data`` into parts. Each begins with its length in three bytes."""
    parts, at = [], 0
    while at + 3 <= len(data):
        size = int.from_bytes(data[at : at + 3], "little")
        parts.append(data[at + 3 : at + 3 + size])
        at += 3 + size
    return parts


def _join(parts: Sequence[bytes]) -> bytes:
    return b"".join(len(part).to_bytes(3, "little") + part for part in parts)


def _only(kind: type[Exception], pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Yield ``pieces``. Any exception except ``kind`` and OSError is a bug."""
    try:
        yield from pieces
    except (kind, OSError):
        raise
    except ValueError as error:
        raise AssertionError(f"the reader raised {type(error).__name__}") from error


def _take(pieces: Iterator[bytes]) -> int | None:
    size = 0
    for piece in pieces:
        size += len(piece)
        if size > _MOST:
            return None
    return size


@functools.cache
def _image() -> bytes:
    return payload_samples.image(False)


def _read(image: Image, offset: int, size: int) -> bytes:
    data = _image()
    if offset < 0 or offset + size > len(data):
        raise OSError("outside the image")
    return data[offset : offset + size]


def _resources() -> Resources:
    return Resources(_read, Codec(), io.BytesIO)


# --- Seeds ----------------------------------------------------------------------------------------


def seeds() -> Iterator[bytes]:
    """Yield valid inputs for each reader, without large images."""
    from fuzz import mutations
    from proa.factory.payload import patch as factory

    def name(reader: Callable[[bytes], None]) -> bytes:
        return bytes([_READERS.index(reader)])

    with tempfile.TemporaryDirectory() as directory:
        delta = payload_samples.make(Path(directory), delta=True)
        full = payload_samples.make(Path(directory), delta=False)
    for sample in (delta, full):
        yield name(_head) + sample.head
    for blob in delta.blobs:
        yield name(_blob) + blob
        parts = mutations.open_blob(blob)
        yield name(_plan) + parts.plan
        yield name(_group) + _join([parts.plan, *(data for lane in parts.lanes for data in lane)])
    # Small inputs, so that most changes of the fuzzer have an effect.
    for old, new in (
        (b"the old words" * 9, b"the new words" * 9),
        (payload_samples.program(None, 6, 128), payload_samples.program(2, 6, 128)),
    ):
        result = factory.make(old, new)
        streams = [result.control, result.diff, result.extra]
        yield name(_patch) + _join([*streams, len(new).to_bytes(3, "little"), old])
    yield name(_erofs) + struct.pack("<HB4s", 1024, 4, _image()[1024:1028])


if __name__ == "__main__":
    write_seeds(seeds())
