"""Compress and decompress with libzstd and liblz4: clusters of erofs images, and zstd frames.

Clusters are compressed with the same calls as in mkfs.erofs 1.8.6 (lib/compressor_libzstd.c and
lib/compressor_lz4.c of erofs-utils), so the same library gives the same bytes. Other versions of a
library can give different ones, so callers compare hashes.

The libraries can be loaded from a given path, so that a build host can use those of an older
release. No function accesses memory outside its buffers, and every return code is checked.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Iterable, Iterator
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint, c_ulonglong, c_void_p
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from proa.wire.payload.bytecode import PayloadError

Algorithm = Literal["raw", "zstd", "lz4"]

# The largest plain size of a cluster (Z_EROFS_PCLUSTER_MAX_DSIZE) and the largest stored size
# (Z_EROFS_PCLUSTER_MAX_SIZE) that Linux reads; erofs_fs.h.
MAX_PLAIN = 12 << 20
MAX_STORED = 1 << 20

BLOCK = 4096

# mkfs.erofs gives zstd this much more room than a cluster. The room matters, because zstd makes
# other choices when there is little left.
_ZSTD_SLACK = 32

# The size of pieces to and from zstd: its block size.
_PIECE = 128 << 10

# enum ZSTD_cParameter, ZSTD_dParameter and ZSTD_EndDirective of zstd.h.
_C_LEVEL = 100
_C_WINDOW_LOG = 101
_D_WINDOW_LOG_MAX = 100
_E_CONTINUE = 0
_E_END = 2


class CodecError(PayloadError):
    """A library is missing, rejects its input, or gives the wrong result."""


@dataclass(frozen=True)
class Encoding:
    """mkfs.erofs's options for the compression of an image.

    ``cluster`` is the largest stored size in bytes (``-C``). For zstd, mkfs.erofs uses a window of
    8 clusters, but at most 1 MiB.
    """

    algorithm: Algorithm
    level: int = 3
    cluster: int = 64 << 10

    @property
    def window_log(self) -> int:
        return min(1 << 20, self.cluster << 3).bit_length() - 1


class _Buffer(ctypes.Structure):
    """ZSTD_inBuffer and ZSTD_outBuffer."""

    _fields_ = (("data", c_void_p), ("size", c_size_t), ("pos", c_size_t))


class Zstd:
    """libzstd from the file ``path``, or the system's if ``path`` is None."""

    def __init__(self, path: str | Path | None = None) -> None:
        signatures: dict[str, tuple[Any, list[Any]]] = {
            "ZSTD_versionNumber": (c_uint, []),
            "ZSTD_isError": (c_uint, [c_size_t]),
            "ZSTD_getErrorName": (c_char_p, [c_size_t]),
            "ZSTD_createCCtx": (c_void_p, []),
            "ZSTD_freeCCtx": (c_size_t, [c_void_p]),
            "ZSTD_CCtx_setParameter": (c_size_t, [c_void_p, c_int, c_int]),
            "ZSTD_CCtx_setPledgedSrcSize": (c_size_t, [c_void_p, c_ulonglong]),
            "ZSTD_compress2": (c_size_t, [c_void_p, c_void_p, c_size_t, c_char_p, c_size_t]),
            "ZSTD_compressStream2": (
                c_size_t,
                [c_void_p, POINTER(_Buffer), POINTER(_Buffer), c_int],
            ),
            "ZSTD_createDCtx": (c_void_p, []),
            "ZSTD_freeDCtx": (c_size_t, [c_void_p]),
            "ZSTD_DCtx_setParameter": (c_size_t, [c_void_p, c_int, c_int]),
            "ZSTD_decompressDCtx": (c_size_t, [c_void_p, c_void_p, c_size_t, c_char_p, c_size_t]),
            "ZSTD_decompressStream": (c_size_t, [c_void_p, POINTER(_Buffer), POINTER(_Buffer)]),
        }
        self.library = _load(path or "libzstd.so.1", signatures)
        number = int(self.library.ZSTD_versionNumber())
        self.version = f"{number // 10000}.{number // 100 % 100}.{number % 100}"

    def encode_frame(
        self, chunks: Iterable[bytes], parameters: Iterable[tuple[int, int]], size: int
    ) -> Iterator[bytes]:
        """Compress all of ``chunks``, ``size`` bytes, to one frame, and yield it in pieces.

        ``parameters`` are pairs of a number of enum ZSTD_cParameter and a value. The result does
        not depend on the sizes of the chunks.
        """
        return Compressor(self, parameters).stream(chunks, size)

    def decode_frame(self, chunks: Iterable[bytes], max_window_log: int = 23) -> Iterator[bytes]:
        """Decompress the frame in ``chunks``, and yield its content in pieces.

        Raises :class:`CodecError` if the frame is damaged, truncated or followed by other data.
        This needs up to 2**max_window_log bytes of memory for the window. Machines have 8 MiB for
        frames in kernels and boot images, which is the default.
        """
        return Decompressor(self, max_window_log).stream(chunks)


class _Context:
    """A context of libzstd for one thread at a time. It is freed together with the object."""

    def __init__(self, zstd: Zstd, kind: str) -> None:
        self._library = zstd.library
        self._context = getattr(self._library, f"ZSTD_create{kind}")()
        if not self._context:
            raise CodecError("zstd: out of memory")
        weakref.finalize(self, getattr(self._library, f"ZSTD_free{kind}"), self._context)

    def _check(self, code: int) -> int:
        if self._library.ZSTD_isError(code):
            name = self._library.ZSTD_getErrorName(code).decode("ascii", "replace")
            raise CodecError(f"zstd: {name}")
        return code


class Compressor(_Context):
    """A compression context."""

    def __init__(self, zstd: Zstd, parameters: Iterable[tuple[int, int]]) -> None:
        super().__init__(zstd, "CCtx")
        for parameter, value in parameters:
            self._check(self._library.ZSTD_CCtx_setParameter(self._context, parameter, value))

    def encode(self, plain: bytes, room: int) -> bytes | None:
        """Compress ``plain`` to a frame of at most ``room`` bytes. Return None if it is larger."""
        target = ctypes.create_string_buffer(room)
        code = self._library.ZSTD_compress2(self._context, target, room, plain, len(plain))
        if self._library.ZSTD_isError(code):
            # ZSTD_error_dstSize_tooSmall, as the negative number that the code is.
            if code == 2 ** (8 * ctypes.sizeof(c_size_t)) - 70:
                return None
            self._check(code)
        return ctypes.string_at(target, code)

    def stream(self, chunks: Iterable[bytes], size: int) -> Iterator[bytes]:
        """Compress ``chunks`` to one frame; see :meth:`Zstd.encode_frame`."""
        library = self._library
        context = self._context
        self._check(library.ZSTD_CCtx_setPledgedSrcSize(context, size))
        target = ctypes.create_string_buffer(_PIECE)
        # The result depends on the size of the pieces, so it is always the same.
        total = 0
        for piece, last in _cut(chunks, _PIECE):
            total += len(piece)
            # zstd does not notice this if all data comes in one piece.
            if total > size or (last and total < size):
                raise CodecError(f"zstd: {total} bytes or more instead of {size}")
            source = _Buffer(ctypes.cast(c_char_p(piece), c_void_p), len(piece), 0)
            while True:
                room = _Buffer(ctypes.cast(target, c_void_p), _PIECE, 0)
                left = self._check(
                    library.ZSTD_compressStream2(
                        context, byref(room), byref(source), _E_END if last else _E_CONTINUE
                    )
                )
                if room.pos:
                    yield ctypes.string_at(target, room.pos)
                if (left == 0) if last else (source.pos == source.size):
                    break


class Decompressor(_Context):
    """A decompression context that rejects windows larger than 2**max_window_log bytes."""

    def __init__(self, zstd: Zstd, max_window_log: int) -> None:
        super().__init__(zstd, "DCtx")
        self._check(
            self._library.ZSTD_DCtx_setParameter(self._context, _D_WINDOW_LOG_MAX, max_window_log)
        )

    def decode(self, stored: bytes, plain: int) -> bytes:
        """Return the content of the frame ``stored``, which must have ``plain`` bytes."""
        target = ctypes.create_string_buffer(max(plain, 1))
        code = self._library.ZSTD_decompressDCtx(self._context, target, plain, stored, len(stored))
        if self._check(code) != plain:
            raise CodecError(f"zstd: {code} plain bytes instead of {plain}")
        return ctypes.string_at(target, plain)

    def stream(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the content of one frame; see :meth:`Zstd.decode_frame`."""
        target = ctypes.create_string_buffer(_PIECE)
        ended = False
        for chunk in chunks:
            source = _Buffer(ctypes.cast(c_char_p(chunk), c_void_p), len(chunk), 0)
            while not ended:
                room = _Buffer(ctypes.cast(target, c_void_p), _PIECE, 0)
                left = self._check(
                    self._library.ZSTD_decompressStream(self._context, byref(room), byref(source))
                )
                ended = left == 0
                if room.pos:
                    yield ctypes.string_at(target, room.pos)
                # zstd has no more output if it has not filled the buffer.
                if source.pos == source.size and room.pos < _PIECE:
                    break
            if ended and source.pos < source.size:
                raise CodecError("zstd: there is data after the frame")
        if not ended:
            raise CodecError("zstd: the frame is truncated")


class Lz4:
    """liblz4 from the file ``path``, or the system's if ``path`` is None."""

    def __init__(self, path: str | Path | None = None) -> None:
        self._library = _load(
            path or "liblz4.so.1",
            {
                "LZ4_compress_destSize": (c_int, [c_char_p, c_void_p, POINTER(c_int), c_int]),
                "LZ4_decompress_safe": (c_int, [c_char_p, c_void_p, c_int, c_int]),
            },
        )

    def encode(self, plain: bytes, room: int) -> bytes | None:
        """Compress ``plain`` to a block of at most ``room`` bytes. Return None if it is larger."""
        target = ctypes.create_string_buffer(room)
        taken = c_int(len(plain))
        size = self._library.LZ4_compress_destSize(plain, target, byref(taken), room)
        if size <= 0:
            raise CodecError("lz4: the encoder failed")
        return ctypes.string_at(target, size) if taken.value == len(plain) else None

    def decode(self, stored: bytes, plain: int) -> bytes:
        """Return the content of the block ``stored``, which must have ``plain`` bytes."""
        target = ctypes.create_string_buffer(max(plain, 1))
        size = self._library.LZ4_decompress_safe(stored, target, len(stored), plain)
        if size != plain:
            raise CodecError("lz4: the block is damaged")
        return ctypes.string_at(target, plain)


class Codec:
    """Compress and decompress clusters. Libraries are loaded when they are first needed.

    This keeps one or two contexts of libzstd (about 2 MiB). It is for one thread at a time.
    """

    def __init__(self, zstd: str | Path | None = None, lz4: str | Path | None = None) -> None:
        self._zstd_path = zstd
        self._lz4_path = lz4
        self._compressor: tuple[Encoding, Compressor] | None = None

    @cached_property
    def zstd(self) -> Zstd:
        return Zstd(self._zstd_path)

    @cached_property
    def lz4(self) -> Lz4:
        return Lz4(self._lz4_path)

    @cached_property
    def _decompressor(self) -> Decompressor:
        return Decompressor(self.zstd, 20)

    def decode(self, algorithm: Algorithm, stored: bytes, plain: int) -> bytes:
        """Return the content of the cluster ``stored``, which must have ``plain`` bytes.

        ``stored`` has no padding. Raises :class:`CodecError`.
        """
        if not 0 <= plain <= MAX_PLAIN:
            raise CodecError(f"a cluster of {plain} plain bytes is out of bounds")
        if algorithm == "raw":
            if len(stored) != plain:
                raise CodecError(f"{len(stored)} bytes instead of {plain}")
            return bytes(stored)
        if algorithm == "zstd":
            return self._decompressor.decode(stored, plain)
        return self.lz4.decode(stored, plain)

    def encode(self, encoding: Encoding, plain: bytes, stored: int) -> bytes:
        """Compress ``plain`` to a cluster of ``stored`` bytes, as mkfs.erofs did.

        Raises :class:`CodecError` if no call gives ``stored`` bytes. The result is probably the
        same as mkfs.erofs's, but the caller has to compare hashes. With lz4, this is only likely
        for the last cluster of a file, because mkfs.erofs lets liblz4 look at the bytes after it.
        """
        if not 0 < len(plain) <= MAX_PLAIN or not 0 < stored <= encoding.cluster <= MAX_STORED:
            raise CodecError(f"{len(plain)} plain bytes to {stored} bytes is out of bounds")
        # mkfs.erofs may have compressed the last cluster again for fewer blocks.
        rooms = dict.fromkeys([encoding.cluster, -(-stored // BLOCK) * BLOCK])
        for room in rooms:
            if encoding.algorithm == "zstd":
                encoded = self._zstd_encoder(encoding).encode(plain, room + _ZSTD_SLACK)
            elif encoding.algorithm == "lz4":
                encoded = self.lz4.encode(plain, room)
            else:
                raise CodecError(f"no encoder for {encoding.algorithm}")
            if encoded is not None and len(encoded) == stored:
                return encoded
        raise CodecError(f"{encoding.algorithm}: {len(plain)} bytes do not compress to {stored}")

    def _zstd_encoder(self, encoding: Encoding) -> Compressor:
        if self._compressor is None or self._compressor[0] != encoding:
            parameters = (_C_LEVEL, encoding.level), (_C_WINDOW_LOG, encoding.window_log)
            self._compressor = encoding, Compressor(self.zstd, parameters)
        return self._compressor[1]


def _load(name: str | Path, signatures: dict[str, tuple[Any, list[Any]]]) -> Any:
    """Load a library with these functions: the types of their result and arguments."""
    try:
        library = ctypes.CDLL(str(name))
    except OSError as error:
        raise CodecError(f"{name} cannot be loaded: {error}") from None
    for function, (result, arguments) in signatures.items():
        try:
            foreign_function: Any = getattr(library, function)
        except AttributeError:
            raise CodecError(f"the library has no {function}") from None
        foreign_function.restype = result
        foreign_function.argtypes = arguments
    return library


def _cut(chunks: Iterable[bytes], size: int) -> Iterator[tuple[bytes, bool]]:
    """Yield pieces of ``size`` bytes, each with whether it is the last, which can be shorter."""
    buffer = bytearray()
    for chunk in chunks:
        view = memoryview(chunk)
        while len(buffer) + len(view) > size:
            part = size - len(buffer)
            buffer += view[:part]
            view = view[part:]
            yield bytes(buffer), False
            buffer.clear()
        buffer += view
    yield bytes(buffer), True
