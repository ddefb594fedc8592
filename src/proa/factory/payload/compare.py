"""Compare two images of /usr: find the bytes that they share, and old versions of changed files.

An image consists of *regions*: the blocks with a file's data, and the metadata between them, which
includes small files and the tails of larger ones. If the old image contains the bytes of a data
region, they are copied. Otherwise they are patched from the file's *counterpart*, its old version.
Metadata is patched from all of the old metadata.
"""

from __future__ import annotations

import difflib
import hashlib
import mmap
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.wire.errors import UserError
from proa.wire.payload.codec import BLOCK, Codec
from proa.wire.payload.erofs import ErofsError, Extent, Image


@dataclass(frozen=True)
class File:
    """A regular file of an image, with all its paths and the hash of its content."""

    paths: tuple[str, ...]
    size: int
    sha256: bytes
    extents: tuple[Extent, ...]


@dataclass(frozen=True)
class Region:
    """Bytes ``start`` to ``end`` of an image, which contain an extent of a file or metadata.

    Data regions are whole blocks, or an inlined tail.
    """

    start: int
    end: int
    file: File | None = None
    extent: Extent | None = None

    @property
    def inline(self) -> bool:
        return self.start % BLOCK != 0 or self.end % BLOCK != 0


class Usr:
    """A /usr image, mapped into memory."""

    def __init__(self, path: Path, codec: Codec) -> None:
        self.path = path
        with path.open("rb") as file:
            self.data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        self.codec = codec
        try:
            self.files = tuple(self._files())
        except ErofsError as error:
            raise UserError(
                f"{path}: {error}", hint="use an image that `proa build` has made"
            ) from None

    def read(self, offset: int, size: int) -> bytes:
        return self.data[offset : offset + size]

    def plain(self, extents: Sequence[Extent]) -> bytes:
        """Return the uncompressed content of extents."""
        return b"".join(
            self.codec.decode(e.algorithm, self.read(e.physical, e.stored), e.plain)
            for e in extents
        )

    def _files(self) -> Iterator[File]:
        image = Image(self.read, len(self.data))
        names: dict[int, list[str]] = {}
        inodes = {}
        for entry in image.walk():
            if entry.is_file and entry.inode.size:
                names.setdefault(entry.inode.nid, []).append(entry.path)
                inodes[entry.inode.nid] = entry.inode
        for nid, paths in names.items():
            extents = image.extents(inodes[nid])
            digest = hashlib.sha256()
            for extent in extents:
                digest.update(self.plain([extent]))
            yield File(tuple(paths), inodes[nid].size, digest.digest(), extents)

    def regions(self) -> list[Region]:
        """Return all regions of the image, in order and without gaps."""
        data = sorted(self._data_regions(), key=lambda region: region.start)
        regions: list[Region] = []
        end = 0
        for region in data:
            if region.start < end:
                raise UserError(f"{self.path}: two files overlap at {region.start}")
            if region.start > end:
                regions.append(Region(end, region.start))
            regions.append(region)
            end = region.end
        if end < len(self.data):
            regions.append(Region(end, len(self.data)))
        return regions

    def _data_regions(self) -> Iterator[Region]:
        for file in self.files:
            for extent in file.extents:
                if not extent.stored:
                    continue
                start = extent.physical
                end = extent.physical + extent.stored
                before = start % BLOCK
                if end % BLOCK == 0 and not any(self.read(start - before, before)):
                    # The cluster is at the end of its first block, after zeros.
                    start -= before
                yield Region(start, end, file, extent)


# Versions in the paths of kernel modules and libraries.
_NUMBERS = re.compile(r"\d+([.+~-]\d+)*")


def _names(path: str) -> tuple[str, str, str]:
    """Return the path, the path without numbers, and the name without numbers."""
    shape = _NUMBERS.sub("#", path)
    return path, shape, shape.rpartition("/")[2]


def counterparts(old: Usr, new: Usr) -> Mapping[bytes, File]:
    """Return the most likely old version of each new file, by the sha256 of the new file.

    That is a file with the same path, or the same path except for numbers, or the same name. Of
    several, it is the one with the most similar size. Files without an old version are missing.
    """
    # One index for each kind of name.
    indexes: tuple[dict[str, list[File]], ...] = ({}, {}, {})
    for file in old.files:
        for path in file.paths:
            for index, name in zip(indexes, _names(path), strict=True):
                index.setdefault(name, []).append(file)
    unchanged = {file.sha256: file for file in old.files}
    result = {}
    for file in new.files:
        if file.sha256 in unchanged:
            result[file.sha256] = unchanged[file.sha256]
            continue
        for index, names in zip(indexes, zip(*map(_names, file.paths), strict=True), strict=True):
            candidates = [candidate for name in names for candidate in index.get(name, [])]
            if candidates:
                result[file.sha256] = _closest(file, candidates)
                break
    return result


def _closest(file: File, candidates: Sequence[File]) -> File:
    def distance(other: File) -> tuple[int, float]:
        likeness = difflib.SequenceMatcher(None, file.paths[0], other.paths[0]).ratio()
        return abs(other.size - file.size), -likeness

    return min(candidates, key=distance)


@dataclass(frozen=True)
class DataIndex:
    """The offsets of data regions and stored extents in an image, by sha256."""

    regions: Mapping[bytes, int]
    extents: Mapping[bytes, int]
    inline: frozenset[bytes]


def index_data(old: Usr) -> DataIndex:
    """Return the offsets of the data in the old image."""
    regions = {}
    extents = {}
    inline = set()
    for region in old.regions():
        if region.extent is None:
            continue
        content = old.read(region.extent.physical, region.extent.stored)
        digest = hashlib.sha256(content).digest()
        extents[digest] = region.extent.physical
        if region.inline:
            inline.add(digest)
        else:
            block_data = old.read(region.start, region.end - region.start)
            regions[hashlib.sha256(block_data).digest()] = region.start
    return DataIndex(regions, extents, frozenset(inline))
