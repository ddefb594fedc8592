"""Build the files of a release from the groups of a payload, in bounded memory.

The caller has checked the hash of each group's blob. A group has lanes: streams of new bytes, which
patches make from old content and from the blob. The steps of its plan take bytes from the lanes,
copy others from the old image, compress clusters, and write the output in order.

The limits in :mod:`.format` bound the memory. No payload needs all of these at the same time:

* 1 MiB for the head, and 4 MiB for a window before it is written
* 12 MiB for a blob, but only if it cannot be stored in a file
* 32 MiB for the dictionaries and windows of its sections, which are unpacked as streams
* 8 MiB for held bytes
* 8 MiB for a control stream, and about 32 bytes for each of its copies, or twice that for ELF
* 8 MiB each for an old and a new cluster, and zstd's tables for the cluster or frame
* 32 bytes for each block of usr, for the hash tree
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import lzma
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO

from proa.wire.payload.bytecode import PayloadError
from proa.wire.payload.codec import Codec, Encoding
from proa.wire.payload.erofs import PlainFile, pieces
from proa.wire.payload.format import (
    MAX_LANES,
    MAX_TABLE,
    Blob,
    Copy,
    Drop,
    Encode,
    Frame,
    Hold,
    Image,
    Item,
    Packing,
    Plain,
    Plan,
    Section,
    Source,
    Zero,
    load_blob,
    load_plan,
)

PIECE = 1 << 18  # bytes of long runs that are in memory at once

# mallopt(3), malloc.h
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_LARGE = 128 << 10  # bytes; glibc's initial value for both

# Old content: (offset, size) → bytes.
ReadOld = Callable[[int, int], bytes]


@dataclass(frozen=True)
class Resources:
    """The resources for unpacking a group.

    ``read`` takes (image, offset, size), and returns exactly ``size`` bytes or raises OSError.
    ``codec`` is the machine's compressor. ``scratch`` opens an unnamed file on disk, or raises
    OSError. It is for decompressed old files, and for clusters that are needed repeatedly.
    """

    read: Callable[[Image, int, int], bytes]
    codec: Codec
    scratch: Callable[[], BinaryIO]


@dataclass(frozen=True)
class Stored:
    """A group's blob. ``read(offset, size)`` returns exactly ``size`` bytes of it.

    Blobs in files are read piece by piece, to save memory.
    """

    size: int
    read: Callable[[int, int], bytes]


def held(data: bytes) -> Stored:
    """Return a blob that is in memory."""
    return Stored(len(data), lambda offset, size: data[offset : offset + size])


def unpack(stored: Stored, resources: Resources) -> Iterator[bytes]:
    """Yield the output of a group's blob in order, in pieces of at most one cluster.

    Raises :class:`PayloadError` if the blob is inconsistent, and OSError if an old image cannot be
    read.
    """
    _, plan, contents = _open_blob(stored, resources.codec)
    lanes: dict[int, _Stream] = {}
    # Start with the last lane: lanes can use later ones.
    for number, items in reversed([*enumerate(plan.lanes)]):
        sections = [_Stream("section", content) for content in contents[number]]
        lanes = {
            number: _Stream("lane", _lane_content(items, sections, plan, lanes, resources)),
            **lanes,
        }
    held: dict[int, bytes] = {}
    numbers = itertools.count(MAX_LANES)

    def take(lane: int, size: int) -> Iterator[bytes]:
        if lane < MAX_LANES:
            return lanes[lane].take(size)
        data = held.pop(lane)
        if len(data) != size:
            raise PayloadError(f"{size} bytes are used of {len(data)} that were held back")
        return iter((data,))

    for step in plan.steps:
        match step:
            case Copy(offset, length):
                read = partial(resources.read, Image.OLD_USR)
                yield from pieces(read, offset, offset + length, PIECE)
            case Zero(length):
                for start in range(0, length, PIECE):
                    yield bytes(min(PIECE, length - start))
            case Plain(lane, length):
                yield from take(lane, length)
            case Encode(lane, algorithm, plain, size):
                encoding = Encoding(algorithm, plan.level, plan.cluster)
                yield resources.codec.encode(encoding, b"".join(take(lane, plain)), size)
            case Hold(lane, length):
                held[next(numbers)] = b"".join(take(lane, length))
            case Drop(lane, length):
                for _ in take(lane, length):
                    pass
    for stream in lanes.values():
        stream.end()


def _open_blob(stored: Stored, codec: Codec) -> tuple[Blob, Plan, list[list[Iterator[bytes]]]]:
    """Return a blob's table, its plan, and the contents of the sections of each lane."""
    blob = load_blob(stored.read(0, min(stored.size, MAX_TABLE)), stored.size)
    contents = []
    at = blob.content
    for section in (blob.plan, *itertools.chain.from_iterable(blob.lanes)):
        contents.append(_content(section, stored, at, codec))
        at += section.stored
    plan = load_plan(b"".join(contents[0]))
    if len(plan.lanes) != len(blob.lanes):
        raise PayloadError("a plan and its blob have different lanes")
    return blob, plan, [contents[at : at + 3] for at in range(1, len(contents), 3)]


class _Stream:
    """The content of a lane or a section, which arrives in pieces and is used in order."""

    def __init__(self, name: str, pieces: Iterator[bytes]) -> None:
        self._name = name
        self._pieces = pieces
        self._rest = memoryview(b"")

    def take(self, size: int) -> Iterator[bytes]:
        """Yield the next ``size`` bytes. Take all of them before you use the stream again."""
        while size:
            if not self._rest:
                try:
                    self._rest = memoryview(next(self._pieces))
                except StopIteration:
                    raise PayloadError(f"a {self._name} ends {size} bytes early") from None
                continue
            piece = self._rest[:size]
            self._rest = self._rest[len(piece) :]
            size -= len(piece)
            yield bytes(piece)

    def read(self, size: int) -> bytes:
        """Return the next ``size`` bytes."""
        return b"".join(self.take(size))

    def end(self) -> None:
        """Raise unless all bytes have been used."""
        if self._rest or any(self._pieces):
            raise PayloadError(f"a {self._name} has bytes that nothing uses")


def _exactly(size: int, pieces: Iterator[bytes], name: str) -> Iterator[bytes]:
    """Yield ``pieces``, and raise unless they have ``size`` bytes in total."""
    left = size
    for piece in pieces:
        left -= len(piece)
        if left < 0:
            break
        yield piece
    if left:
        raise PayloadError(f"{name} does not have {size} bytes")


def _lane_content(
    items: Sequence[Item],
    sections: Sequence[_Stream],
    plan: Plan,
    later_lanes: Mapping[int, _Stream],
    resources: Resources,
) -> Iterator[bytes]:
    """Yield the content of a lane. Its frames are made from ``later_lanes``."""
    from proa.wire.payload import patch  # an update check does not need it

    control, diff, extra = sections
    open_source: int = 0
    old: ReadOld = _nothing
    with contextlib.ExitStack() as files:
        for item in items:
            if isinstance(item, Frame):
                plain = later_lanes[item.lane].take(item.plain)
                frame = resources.codec.zstd.encode_frame(plain, item.parameters, item.plain)
                yield from _exactly(item.size, frame, "a frame")
                continue
            if item.source != open_source:
                # Close the last source first: decompressed clusters need most of the memory.
                open_source = item.source
                old = _nothing
                files.close()
                if item.source:
                    old = _open(plan.sources[item.source - 1], resources, files)
            instructions = control.read(item.control)
            yield from patch.apply(instructions, diff.read, extra.read, old, item.size)
    for section in sections:
        section.end()


def _nothing(offset: int, size: int) -> bytes:
    raise PayloadError("a patch without a source reads old bytes")


def _open(source: Source, resources: Resources, files: contextlib.ExitStack) -> ReadOld:
    def scratch() -> BinaryIO:
        return files.enter_context(resources.scratch())

    read = partial(resources.read, source.image)
    file = PlainFile(read, source.extents, resources.codec, scratch=scratch)
    inner = source.inner
    if inner is None:
        return file.read
    # Decompress the frame to disk, for random access.
    disk = scratch()
    stored = pieces(file.read, inner.offset, inner.offset + inner.stored, PIECE)
    plain = resources.codec.zstd.decode_frame(stored)
    for piece in _exactly(inner.plain, plain, "an old frame"):
        disk.write(piece)
    disk.flush()

    def read_disk(offset: int, size: int) -> bytes:
        disk.seek(offset)
        return disk.read(size)

    return read_disk


def _content(section: Section, blob: Stored, start: int, codec: Codec) -> Iterator[bytes]:
    """Yield the content of a section, which is stored at ``start``."""
    # Decoders get small pieces, because they copy what they do not use yet.
    packed = pieces(blob.read, start, start + section.stored)
    match section.packing:
        case Packing.ZSTD:
            packed = codec.zstd.decode_frame(packed, section.window.bit_length() - 1)
        case Packing.LZMA:
            packed = _lzma(section, packed)
    yield from _exactly(section.plain, packed, "a section")


def _lzma(section: Section, packed: Iterator[bytes]) -> Iterator[bytes]:
    if not section.stored:
        return
    try:
        decoder = lzma.LZMADecompressor(lzma.FORMAT_RAW, filters=[section.lzma])
        for piece in packed:
            if decoder.eof:
                raise PayloadError("there is data after a section")
            yield decoder.decompress(piece, PIECE)
            while not decoder.eof and not decoder.needs_input:
                yield decoder.decompress(b"", PIECE)
        if not decoder.eof:
            raise PayloadError("a section is truncated")
        if decoder.unused_data:
            raise PayloadError("there is data after a section")
    except lzma.LZMAError as error:
        raise PayloadError(f"a section cannot be unpacked: {error}") from None


def read_plan(data: bytes, codec: Codec) -> tuple[Blob, Plan, tuple[bytes, ...]]:
    """Return a blob's table, its plan and the control bytes of each lane, without building
    anything.

    This is for tools that explain a payload. Raises :class:`PayloadError` like :func:`unpack`.
    """
    blob, plan, lanes = _open_blob(held(data), codec)
    return blob, plan, tuple(b"".join(control) for control, _, _ in lanes)


def return_freed_memory() -> None:
    """Make this process return each large block of memory to the system when it is freed.

    By default, glibc keeps freed blocks of up to 32 MiB, depending on the largest block so far.
    After a few LZMA windows, a process then has twice the memory that it uses. Without glibc, this
    does nothing.
    """
    with contextlib.suppress(OSError, AttributeError):
        library = ctypes.CDLL(None)
        # Setting either of them also stops glibc from increasing it.
        library.mallopt(_M_MMAP_THRESHOLD, _LARGE)
        library.mallopt(_M_TRIM_THRESHOLD, _LARGE)
