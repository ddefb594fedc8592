"""Use the compression libraries of a release to make payloads for its machines.

Machines compress clusters of the new image with their own libzstd, and other versions give other
bytes. Payloads are therefore made and verified with the libraries from the image of the old
release, which the machine runs while it applies the payload.
"""

from __future__ import annotations

import hashlib
import mmap
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.factory import atomic
from proa.factory.cache import used
from proa.wire.architecture import HOST
from proa.wire.errors import UserError
from proa.wire.manifest import Manifest
from proa.wire.payload.codec import Codec, CodecError, Lz4, Zstd
from proa.wire.payload.erofs import ErofsError, Image, PlainFile
from proa.wire.payload.format import Head

# This host can load only the libraries for its own architecture.
_ZSTD = re.compile(rf"lib/{HOST.triplet}/libzstd\.so\.1\.[0-9.]+")
_LZ4 = re.compile(rf"lib/{HOST.triplet}/liblz4\.so\.1\.[0-9.]+")
_UPSTREAM = re.compile(r"[0-9]+(\.[0-9]+)*")
_MAX_SIZE = 16 << 20


@dataclass(frozen=True)
class Compressor:
    """The libraries of a release, or the host's if None. Payloads contain ``name``."""

    zstd: Path | None
    lz4: Path | None
    name: str

    def codec(self) -> Codec:
        return Codec(self.zstd, self.lz4)


def of_image(usr: Path, content: Manifest, cache: Path) -> Compressor:
    """Return the compressor of the release with the /usr image ``usr``.

    The libraries are kept in ``cache``. For an image without them, the host's are used, unless the
    release's package list has another version. Raises :class:`UserError` if this host cannot load
    the libraries.
    """
    zstd, lz4 = _extract(usr, cache)
    if content.architecture != HOST.name:
        zstd, lz4 = _same_for_host(f"zstd {_upstream(content)}", cache)
    try:
        version = Zstd(zstd).version
        if lz4:
            Lz4(lz4)
    except CodecError as error:
        raise UserError(
            f"this host cannot load libzstd of {content.version}: {error}",
            hint="make the payload on a newer Debian, or publish with --no-payloads",
        ) from None
    required = _upstream(content)
    if required not in (None, version):
        raise UserError(
            f"{content.version} has libzstd {required}, but this host has {version}",
            hint="payloads need the same version, and the release's image does not contain it",
        )
    return Compressor(zstd, lz4, f"zstd {version}")


def for_head(head: Head, images: Sequence[Path], cache: Path) -> Compressor:
    """Return the compressor that a payload needs.

    Look for it in the /usr images ``images``, in the cache and on this host. Raises
    :class:`UserError` if there is none.
    """
    for image in images:
        zstd, lz4 = _extract(image, cache)
        if zstd and head.encoder in ("", _name(zstd)):
            return Compressor(zstd, lz4, _name(zstd))
    for path in (None, *sorted((cache / "libraries").glob("libzstd-*.so"))):
        if head.encoder in ("", _name(path)):
            if path:
                used(path)
            return Compressor(path, None, _name(path))
    raise UserError(
        f"the payload needs {head.encoder}, but this host has {_name(None) or 'none'}",
        hint="add a release that contains it: --source DIR",
    )


def _same_for_host(name: str, cache: Path) -> tuple[Path | None, Path | None]:
    """Return this host's build of a libzstd, and a liblz4. All builds give the same bytes."""
    for zstd in sorted(cache.glob(f"sdk/*/usr/lib/{HOST.triplet}/libzstd.so.1")):
        if _name(zstd) == name:
            lz4 = zstd.with_name("liblz4.so.1").read_bytes()
            return _store(cache, "libzstd", zstd.read_bytes()), _store(cache, "liblz4", lz4)
    earlier = sorted((cache / "libraries").glob("libzstd-*.so"))
    return next((used(path) for path in earlier if _name(path) == name), None), None


def _name(zstd: Path | None) -> str:
    try:
        return f"zstd {Zstd(zstd).version}"
    except CodecError:
        return ""


def _upstream(content: Manifest) -> str | None:
    """Return the upstream version of the package libzstd1 ("1.5.7+dfsg-1" is 1.5.7)."""
    for package in content.packages:
        if package.name == "libzstd1" and (match := _UPSTREAM.match(package.version)):
            return match[0]
    return None


def _extract(usr: Path, cache: Path) -> tuple[Path | None, Path | None]:
    """Return the libzstd and the liblz4 of an image, which are copied to ``cache``."""
    libraries = {}
    with usr.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:

        def read(offset: int, size: int) -> bytes:
            return data[offset : offset + size]

        try:
            image = Image(read, len(data))
            codec = Codec()
            for entry in image.walk():
                size = entry.inode.size
                for name, pattern in (("libzstd", _ZSTD), ("liblz4", _LZ4)):
                    if entry.is_file and pattern.fullmatch(entry.path) and size <= _MAX_SIZE:
                        plain = PlainFile(read, image.extents(entry.inode), codec)
                        libraries[name] = _store(cache, name, plain.read(0, size))
        except (ErofsError, CodecError) as error:
            raise UserError(
                f"{usr}: {error}", hint="use an image that `proa build` has made"
            ) from None
    return libraries.get("libzstd"), libraries.get("liblz4")


def _store(cache: Path, name: str, content: bytes) -> Path:
    path = cache / "libraries" / f"{name}-{hashlib.sha256(content).hexdigest()[:32]}.so"
    if not (path.is_file() and path.read_bytes() == content):
        path.parent.mkdir(parents=True, exist_ok=True)
        atomic.write(path, content, mode=0o755)
    return used(path)
