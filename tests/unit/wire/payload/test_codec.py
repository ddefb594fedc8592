"""Clusters are identical to those of mkfs.erofs, and frames depend only on their content."""

from __future__ import annotations

import contextlib
import tracemalloc
from collections.abc import Iterable, Iterator
from hashlib import shake_256

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from proa.wire.payload.codec import MAX_PLAIN, Codec, CodecError, Compressor, Encoding, Lz4, Zstd
from proa.wire.payload.erofs import Image
from support import effort
from support import erofs_samples as samples

NOISE = shake_256(b"noise").digest(400_000)


@pytest.fixture(scope="module")
def codec() -> Codec:
    return Codec()


@pytest.fixture(scope="module")
def zstd() -> Zstd:
    return Zstd()


def clusters(name: str) -> Iterator[tuple[str, bytes, bytes, bool]]:
    """Yield (algorithm, stored, plain, last of its file) of each encoded cluster of a sample."""
    data = samples.image(name)
    image = Image(lambda offset, size: data[offset : offset + size], len(data))
    for entry in image.walk():
        if not entry.is_file or entry.path == samples.HARD_LINK[0]:
            continue
        content = samples.FILES[entry.path]
        for extent in image.extents(entry.inode):
            if extent.algorithm != "raw":
                end = extent.logical + extent.plain
                plain = content[extent.logical : end]
                yield (
                    extent.algorithm,
                    image._read(extent.physical, extent.stored),
                    plain,
                    end == len(content),
                )


@pytest.mark.parametrize(("name", "size"), [("lz4", samples.CLUSTER), ("small", 4096)])
def test_lz4_gives_the_same_last_clusters_as_mkfs(name: str, size: int, codec: Codec) -> None:
    encoded = list(clusters(name))
    assert len(encoded) > 10
    for algorithm, stored, plain, last in encoded:
        assert codec.decode("lz4", stored, len(plain)) == plain
        assert algorithm == "lz4"
        if last:
            assert codec.encode(Encoding("lz4", cluster=size), plain, len(stored)) == stored
    assert sum(last for *_, last in encoded) > 2


def test_zstd_gives_the_same_clusters_as_mkfs(codec: Codec) -> None:
    # tests/machine tests all clusters with the library of mkfs.erofs. Another version may compress
    # a cluster to another size, which encode() detects, or to other bytes of the same size.
    encoding = Encoding("zstd", cluster=samples.CLUSTER)
    identical = 0
    encoded = list(clusters("zstd"))
    for _, stored, plain, _ in encoded:
        assert codec.decode("zstd", stored, len(plain)) == plain
        try:
            output = codec.encode(encoding, plain, len(stored))
        except CodecError:
            continue
        assert len(output) == len(stored)
        assert codec.decode("zstd", output, len(plain)) == plain
        identical += output == stored
    assert identical == len(encoded) if codec.zstd.version == "1.5.7" else identical > 0


def test_frames_have_the_same_window_as_those_of_mkfs() -> None:
    assert Encoding("zstd").window_log == 19
    assert Encoding("zstd", cluster=8192).window_log == 16
    assert Encoding("zstd", cluster=1 << 20).window_log == 20


@pytest.mark.parametrize(
    ("plain", "stored"), [(b"", 10), (b"a" * 100, 0), (b"a" * 100, 70_000), (NOISE, 60_000)]
)
def test_impossible_clusters_are_rejected(plain: bytes, stored: int, codec: Codec) -> None:
    for algorithm in ("zstd", "lz4"):
        with pytest.raises(CodecError):
            codec.encode(Encoding(algorithm), plain, stored)


def test_damaged_clusters_are_rejected(codec: Codec) -> None:
    for name, algorithm in (("zstd", "zstd"), ("lz4", "lz4")):
        _, stored, plain, _ = next(clusters(name))
        for damaged in (stored[:-1], stored[1:], b"\xff" * len(stored), b""):
            with pytest.raises(CodecError):
                codec.decode(algorithm, damaged, len(plain))  # type: ignore[arg-type]
        for size in (len(plain) - 1, len(plain) + 1, 0, -1, MAX_PLAIN + 1):
            with pytest.raises(CodecError):
                codec.decode(algorithm, stored, size)  # type: ignore[arg-type]
    with pytest.raises(CodecError):
        codec.decode("raw", b"ab", 3)


@given(st.binary(max_size=300), st.integers(0, 5000), st.sampled_from(["zstd", "lz4"]))
@settings(max_examples=effort.cases(300))
def test_random_bytes_give_an_error_or_the_requested_size(
    stored: bytes, plain: int, algorithm: str
) -> None:
    with contextlib.suppress(CodecError):
        assert len(Codec().decode(algorithm, stored, plain)) == plain  # type: ignore[arg-type]


def test_a_missing_library_is_an_error() -> None:
    for kind in (Zstd, Lz4):
        with pytest.raises(CodecError, match="cannot be loaded"):
            kind("/nowhere/lib.so")
        with pytest.raises(CodecError, match="has no"):
            kind("libc.so.6")


# --- Streams ------------------------------------------------------------------------------------


def cut(data: bytes, sizes: list[int]) -> Iterator[bytes]:
    at = 0
    for size in sizes:
        yield data[at : at + size]
        at += size
    yield data[at:]


def encode(chunks: Iterable[bytes], size: int, level: int = 3, window_log: int = 0) -> bytes:
    return b"".join(Zstd().encode_frame(chunks, [(100, level), (101, window_log)], size))


contents = st.sampled_from([b"", b"a", NOISE, bytes(500_000), NOISE[:1000] * 700, NOISE[:131_072]])
cuts = st.lists(st.integers(0, 200_000), max_size=6)


@given(contents, cuts, cuts, st.sampled_from([1, 3, 19]), st.sampled_from([0, 10, 20]))
@settings(max_examples=effort.cases(60))
def test_a_frame_does_not_depend_on_the_sizes_of_chunks(
    data: bytes, first: list[int], second: list[int], level: int, window: int
) -> None:
    zstd = Zstd()
    frame = encode(cut(data, first), len(data), level, window)
    assert encode(cut(data, second), len(data), level, window) == frame
    assert b"".join(zstd.decode_frame(cut(frame, first))) == data
    if len(frame) < 5000:
        assert b"".join(zstd.decode_frame(bytes([byte]) for byte in frame)) == data


def test_a_frame_with_a_wrong_size_is_rejected() -> None:
    for size in (99, 101):
        with pytest.raises(CodecError):
            encode([b"a" * 100], size)


def test_an_incomplete_frame_is_rejected(zstd: Zstd) -> None:
    frame = b"".join(zstd.encode_frame([NOISE], [(201, 1)], len(NOISE)))
    for bad, words in (
        (frame[:-1], "truncated"),
        (frame[:100_000], "truncated"),
        (b"", "truncated"),
        (frame + b"a", "data after"),
        (frame + frame, "data after"),
        (b"abcd" + frame, "zstd: "),
        (frame[:200_000] + b"\0" + frame[200_001:], "zstd: "),
    ):
        for size in (1 << 20, 131_072, 1000):
            pieces = [bad[at : at + size] for at in range(0, len(bad), size)]
            with pytest.raises(CodecError, match=words):
                list(zstd.decode_frame(pieces))


def test_a_large_window_is_rejected(zstd: Zstd) -> None:
    # Without a size in its header, a frame has the window of its parameters.
    parameters = zstandard.ZstdCompressionParameters(window_log=24)
    compressor = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
    frame = compressor.compress(NOISE) + compressor.flush()
    assert b"".join(zstd.decode_frame([frame], 24)) == NOISE
    with pytest.raises(CodecError, match="memory"):
        list(zstd.decode_frame([frame], 23))


def test_a_decompression_bomb_comes_in_small_pieces(zstd: Zstd) -> None:
    frame = encode((bytes(1 << 20) for _ in range(64)), 64 << 20, 1)
    assert len(frame) < 10_000
    tracemalloc.start()
    try:
        total = sum(map(len, zstd.decode_frame([frame])))
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert total == 64 << 20


def test_a_compressor_does_not_depend_on_earlier_calls(zstd: Zstd) -> None:
    used, fresh = Compressor(zstd, []), Compressor(zstd, [])
    assert used.encode(NOISE, 1000) is None
    assert used.encode(NOISE[:1000] * 50, 9999) == fresh.encode(NOISE[:1000] * 50, 9999)
