"""Compress the sections of a payload as much as a small machine can decompress."""

from __future__ import annotations

import lzma
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import zstandard

from proa.wire.payload.format import Packing, Section

# LZMA's (lc, lp, pb) for text and code, for tables of numbers, and for other data.
_SETTINGS = ((3, 0, 0), (1, 0, 0), (0, 0, 0), (3, 0, 2), (0, 2, 2), (4, 0, 0))
# For larger sections, only the first three settings are tried.
_SMALL = 4 << 20
# The windows of three lanes with three sections each, and of the plan, must fit in MAX_WINDOWS.
_DICTIONARY = 3 << 20
# Few machines need a full payload, but every release waits for it. Level 19 takes minutes.
_LEVEL = 7


def pack(data: bytes, *, fast: bool) -> tuple[Section, bytes]:
    """Compress ``data``: with zstd if ``fast``, for full payloads, or else with LZMA, for deltas.

    LZMA gives smaller files but takes longer to decompress.
    """
    best = Section(Packing.NONE, len(data), len(data)), data
    for candidate in (_zstd(data),) if fast else _lzma(data):
        if len(candidate[1]) < len(best[1]):
            best = candidate
    return best


def _zstd(data: bytes) -> tuple[Section, bytes]:
    parameters = zstandard.ZstdCompressionParameters.from_level(
        _LEVEL, source_size=len(data), window_log=min(22, max(10, len(data).bit_length()))
    )
    packed = zstandard.ZstdCompressor(compression_params=parameters).compress(data)
    return Section(Packing.ZSTD, len(packed), len(data)), packed


def _lzma(data: bytes) -> Sequence[tuple[Section, bytes]]:
    dictionary = max(4096, min(_DICTIONARY, 1 << len(data).bit_length()))

    def compress(settings: tuple[int, int, int]) -> tuple[Section, bytes]:
        lc, lp, pb = settings
        section = Section(Packing.LZMA, 0, len(data), (pb * 5 + lp) * 9 + lc, dictionary)
        filters = [{"preset": 9 | lzma.PRESET_EXTREME, **section.lzma}]
        packed = lzma.compress(data, lzma.FORMAT_RAW, filters=filters)
        return replace(section, stored=len(packed)), packed

    # A small delta has one group, which would keep only one processor busy.
    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(compress, _SETTINGS if len(data) <= _SMALL else _SETTINGS[:3]))
