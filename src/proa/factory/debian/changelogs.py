"""Find the vulnerabilities that the changelogs in Debian packages name.

Images have no documentation, so this reads the ``.deb`` files.
"""

from __future__ import annotations

import contextlib
import gzip
import io
import lzma
import os
import re
import tarfile
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import zstandard

from proa import paths
from proa.factory import digest
from proa.factory.debian import dpkg
from proa.wire import changelogs, debian
from proa.wire.changelogs import Changelogs, ChangelogsError
from proa.wire.errors import UserError

_HEADING = re.compile(r"^[a-z0-9][a-z0-9+.-]+ \(([0-9][^() ]*)\) [^;\n]+;", re.MULTILINE)
# The signed kernel 6.12.1+1 is the kernel 6.12.1-1.
_SIGNED = re.compile(r"^linux-signed-\S+ \(([0-9.]+)\+", re.MULTILINE)
_FILE = re.compile(r"(?:\./)?usr/share/doc/[^/]+/changelog(\.Debian)?\.gz")
_KEPT_SECONDS = 30 * 86400

_Source = tuple[str, str]


def read(debs: Iterable[Path], cache: Path | None = None, copies: Path | None = None) -> Changelogs:
    """Return the IDs in the changelogs of these packages. ``cache`` is Proa's cache directory.

    The directory ``copies`` has the same packages under the same names, but is faster to read.
    """
    folder = (cache or paths.cache_dir()) / "changelogs"
    folder.mkdir(parents=True, exist_ok=True)
    by_source: dict[_Source, list[Path]] = {}
    for deb in debs:
        by_source.setdefault(_source(deb), []).append(deb)
    pool = ThreadPoolExecutor(min(os.cpu_count() or 1, 4))
    try:
        logs = list(pool.map(lambda key: _first(key, by_source[key], folder, copies), by_source))
    finally:
        pool.shutdown(cancel_futures=True)
    _prune(folder)
    return changelogs.merge(logs)


def parse(text: str, version: str) -> dict[str, tuple[str, ...]] | None:
    """Return the IDs by entry in the changelog of ``version``, or None if it is not Debian's."""
    if not _HEADING.match(text.lstrip()):
        return None
    _, *parts = _HEADING.split(_SIGNED.sub(r"linux (\1-", text.lstrip()))
    entries: dict[str, set[str]] = {}
    for heading, body in zip(parts[::2], parts[1::2], strict=True):
        # A version contains all entries below its own, even those with a higher version: the upload
        # that a backport is based on.
        version = min(version, heading, key=debian.order)
        entries.setdefault(version, set()).update(changelogs.ID.findall(body))
    return {version: tuple(sorted(ids)) for version, ids in entries.items() if ids}


def _source(deb: Path) -> _Source:
    with _opened(deb, b"control.tar") as tar:
        for member in tar:
            if member.name in ("control", "./control") and (file := tar.extractfile(member)):
                return debian.tracked(dpkg.control(file.read().decode(errors="replace")))
        raise ValueError("it has no control file")


def _first(source: _Source, debs: Sequence[Path], folder: Path, copies: Path | None) -> Changelogs:
    """Return the changelog that the packages of a source share. Some have only a link to it."""
    for deb in sorted(debs, key=lambda deb: (deb.stat().st_size, deb.name)):
        entry = folder / f"{digest.of_file(deb)}.json"
        try:
            logs = changelogs.load(entry.read_bytes())
            os.utime(entry)
        except (OSError, ChangelogsError):
            logs = _extract(copies / deb.name if copies else deb, source)
            entry.write_bytes(changelogs.dump(logs))  # an incomplete entry is made again
        if logs.sources:
            return logs
    return Changelogs()


def _extract(deb: Path, source: _Source) -> Changelogs:
    name, version = source
    newest_entries = None
    with _opened(deb, b"data.tar") as tar:
        for member in tar:
            match = _FILE.fullmatch(member.name)
            if match and member.isfile() and (file := tar.extractfile(member)):
                # changelog.gz is upstream's, unless Debian itself is the upstream.
                entries = parse(_unzip(file.read()), version)
                newest_entries = newest_entries if entries is None else entries
                if match[1] and entries is not None:
                    break
    return Changelogs({} if newest_entries is None else {name: newest_entries})


def _unzip(data: bytes) -> str:
    try:
        return gzip.decompress(data).decode(errors="replace")
    except (OSError, EOFError, zlib.error):
        return ""


@contextlib.contextmanager
def _opened(deb: Path, name: bytes) -> Iterator[tarfile.TarFile]:
    """Yield one of the two archives in a package."""
    errors = (tarfile.TarError, lzma.LZMAError, zstandard.ZstdError, zlib.error, EOFError)
    try:
        data = _member(deb, name)
        is_zstd = data.startswith(zstandard.FRAME_HEADER)
        stream = zstandard.open(io.BytesIO(data)) if is_zstd else io.BytesIO(data)
        with tarfile.open(fileobj=stream, mode="r|" if is_zstd else "r:*") as tar:
            yield tar
    except (OSError, ValueError, KeyError, *errors) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise UserError(f"cannot read the package {deb}: {why}") from None


def _member(deb: Path, name: bytes) -> bytes:
    """Return the file whose name starts with ``name`` in an archive of ar(5)."""
    with deb.open("rb") as file:
        if file.read(8) == b"!<arch>\n":
            while header := file.read(60):
                size = abs(int(header[48:58]))
                if header.startswith(name):
                    if len(data := file.read(size)) < size:
                        raise ValueError("it is incomplete")
                    return data
                file.seek(size + size % 2, os.SEEK_CUR)
    raise ValueError("it is not a Debian package")


def _prune(folder: Path) -> None:
    for entry in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):
            if entry.stat().st_mtime < time.time() - _KEPT_SECONDS:
                entry.unlink()
