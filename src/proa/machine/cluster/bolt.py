"""Find the values of a bucket in a file of bbolt, the database that etcd stores its data in."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from mmap import mmap

_PAGE = struct.Struct("<8xHH4x")  # kind, number of elements
_META = struct.Struct("<III4xQ24xQQ")  # magic, format, page size, root page, transaction, checksum
_BRANCH = struct.Struct("<8xQ")  # page
_LEAF = struct.Struct("<4xIII")  # distance to the key, its size, size of the value
_BUCKET = struct.Struct("<Q8x")  # root page; 0 if the page follows at once
_FORMAT = (0xED0CDAED, 2)
_IS_BRANCH = 1
_IS_LEAF = 2


def values(data: bytes | mmap, bucket: bytes) -> list[slice]:
    """Return where the values of a bucket are. Raises ValueError if the file is invalid."""
    try:
        size = _META.unpack_from(data, _PAGE.size)[2]
        _, root = max(_roots(data, size))
        for key, value in _items(data, root * size, size):
            if key == bucket:
                (page,) = _BUCKET.unpack_from(data, value.start)
                start = page * size if page else value.start + _BUCKET.size
                return [place for _, place in _items(data, start, size)]
    except (struct.error, RecursionError, OverflowError) as error:
        raise ValueError(f"invalid database: {error}") from None
    return []


def _roots(data: bytes | mmap, size: int) -> Iterator[tuple[int, int]]:
    """Yield the transaction and root page of both headers, except one that a power cut has torn."""
    for start in (_PAGE.size, size + _PAGE.size):
        magic, version, _, root, transaction, checksum = _META.unpack_from(data, start)
        if (magic, version) == _FORMAT and checksum == _fnv(data[start : start + _META.size - 8]):
            yield transaction, root


def _fnv(data: bytes) -> int:
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return value


def _items(data: bytes | mmap, start: int, size: int) -> Iterator[tuple[bytes, slice]]:
    kind, count = _PAGE.unpack_from(data, start)
    if kind not in (_IS_BRANCH, _IS_LEAF):
        raise ValueError("invalid database: unknown kind of page")
    for number in range(count):
        element = start + _PAGE.size + number * _LEAF.size
        if kind == _IS_BRANCH:
            yield from _items(data, _BRANCH.unpack_from(data, element)[0] * size, size)
        else:
            distance, key_size, value_size = _LEAF.unpack_from(data, element)
            value = element + distance + key_size
            yield data[element + distance : value], slice(value, value + value_size)
