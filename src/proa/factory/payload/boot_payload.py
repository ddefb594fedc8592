"""Make the part of a payload from which a machine builds its boot image.

The machine has already written the new ``/usr``, which contains the kernel and most files of the
initrd. It compresses the initrd itself. Bytes that are the same as in the running boot image come
from there, so the payload contains only bytes that are in neither.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.factory.image import frames
from proa.factory.payload import boot_recipe, patch, patches
from proa.factory.payload.boot_recipe import Contents, Initrd, Literal, Segment
from proa.factory.payload.compare import File, Usr
from proa.factory.payload.layout import FILES, INNER, Group, pack_group
from proa.wire.payload import patch as wire
from proa.wire.payload.codec import Codec, CodecError, Encoding
from proa.wire.payload.erofs import Extent
from proa.wire.payload.format import Frame, Image, Inner, Plain, Source

# What differs between the same literal of two archives: numbers in headers and in names.
_CHANGES = re.compile(rb"070701[0-9A-F]{104}|\d")


@dataclass(frozen=True)
class _Boot:
    """A boot image: its segments, its initrd's position, and the uncompressed initrd."""

    data: bytes
    segments: Sequence[Segment]
    frame: Inner
    cpio: bytes


def group(
    old: Path | None, old_usr: Usr | None, new: Path, usr: Usr, encoding: Encoding, codec: Codec
) -> tuple[int, bytes, int]:
    """Make the group from which a machine builds the boot image ``new``.

    Return the size of the image, the group's blob, and how many bytes the machine needs on disk.
    """
    contents = Contents(usr.files)
    image = _read(new.read_bytes(), contents, codec)
    old_contents = Contents(old_usr.files) if old_usr else None
    before = _read(old.read_bytes(), old_contents, codec) if old and old_contents else None
    result = Group()
    old_literals = _literals(before)
    for segment in image.segments:
        if isinstance(segment, Initrd):
            _add_initrd(result, image.cpio, before, contents, old_contents)
            result.lanes[FILES].append(
                Frame(INNER, len(image.cpio), segment.size, frames.PARAMETERS)
            )
        elif isinstance(segment, File):
            _add_file(result, FILES, segment)
        else:
            source, data = next(old_literals, (None, b""))
            (part,) = patches.make(data, segment.data, [len(segment.data)])
            result.add(FILES, source, part)
    result.steps.append(Plain(FILES, len(image.data)))
    return len(image.data), pack_group(result, encoding, fast=old is None), result.scratch


def _read(data: bytes, contents: Contents, codec: Codec) -> _Boot:
    start, size = boot_recipe.section(data, b".initrd") or (0, 0)
    frame = data[start : start + size]
    cpio = b""
    if frame:
        try:
            cpio = b"".join(codec.zstd.decode_frame([frame]))
            again = codec.zstd.encode_frame([cpio], frames.PARAMETERS, len(cpio))
            # If a machine cannot make the same frame, the payload contains it.
            cpio = cpio if b"".join(again) == frame else b""
        except CodecError:
            cpio = b""
    segments = boot_recipe.segments_of_uki(data, contents, frame if cpio else b"")
    return _Boot(data, segments, Inner(start, size, len(cpio)), cpio)


def _literals(boot: _Boot | None) -> Iterator[tuple[Source | None, bytes]]:
    """Yield the literals of the running boot image, each with its position."""
    at = 0
    for segment in boot.segments if boot else ():
        if isinstance(segment, Literal):
            extent = Extent(0, segment.size, at, segment.size, "raw")
            yield Source(Image.OLD_UKI, (extent,)), segment.data
        at += segment.size


def _add_file(target: Group, lane: int, file: File) -> None:
    """Append a whole file of the new ``/usr``."""
    copies = wire.Copies([file.size], [0], [0], [0])
    zeros = bytes(file.size)  # only the size matters: everything is copied
    target.add(lane, Source(Image.NEW_USR, file.extents), _patch(zeros, zeros, copies))


def _add_initrd(
    target: Group,
    cpio: bytes,
    old: _Boot | None,
    contents: Contents,
    old_contents: Contents | None,
) -> None:
    """Append the uncompressed initrd to its lane."""
    source = None
    before = b""
    known_files: dict[bytes, int] = {}
    known_literals: dict[tuple[int, bytes], int] = {}
    if old is not None and old_contents is not None and old.cpio:
        raw = Extent(0, len(old.data), 0, len(old.data), "raw")
        source = Source(Image.OLD_UKI, (raw,), old.frame)
        before = old.cpio
        known_files, known_literals = _index_archive(before, old_contents)
    run: list[tuple[int | None, bytes]] = []
    for segment in boot_recipe.segments_of_initrd(cpio, contents):
        if isinstance(segment, Literal):
            run.append((known_literals.get(_shape(segment.data)), segment.data))
        elif isinstance(segment, File):
            place = known_files.get(segment.sha256)
            if place is None:
                _add_run(target, run, source, before)
                _add_file(target, INNER, segment)
            else:
                run.append((place, before[place : place + segment.size]))
    _add_run(target, run, source, before)


def _index_archive(
    cpio: bytes, contents: Contents
) -> tuple[dict[bytes, int], dict[tuple[int, bytes], int]]:
    """Return the offsets of files (by sha256) and of literals (by shape) in an old archive."""
    files: dict[bytes, int] = {}
    literals: dict[tuple[int, bytes], int] = {}
    at = 0
    for segment in boot_recipe.segments_of_initrd(cpio, contents):
        if isinstance(segment, Literal):
            literals[_shape(segment.data)] = at
        elif isinstance(segment, File):
            files[segment.sha256] = at
        at += segment.size
    return files, literals


def _shape(literal: bytes) -> tuple[int, bytes]:
    return len(literal), _CHANGES.sub(b"#", literal)


def _add_run(
    target: Group, run: list[tuple[int | None, bytes]], source: Source | None, before: bytes
) -> None:
    """Append the pieces in ``run`` as one patch, and empty ``run``.

    A piece is copied from its offset in the old archive, or is new if it has none.
    """
    new = bytearray()
    lengths = [0]
    places = [0]
    targets = [0]
    extras = [0]
    for place, data in run:
        if place is None:
            extras[-1] += len(data)
        elif extras[-1] == 0 and places[-1] + lengths[-1] == place:
            lengths[-1] += len(data)
        else:
            lengths.append(len(data))
            places.append(place)
            targets.append(len(new))
            extras.append(0)
        new += data
    if new:
        copies = wire.Copies(lengths, places, targets, extras)
        target.add(INNER, source, _patch(before, bytes(new), copies))
    run.clear()


def _patch(old: bytes, new: bytes, copies: wire.Copies) -> patches.SizedPatch:
    return patches.wrap(patch.from_copies(old, new, copies), 1, len(new))
