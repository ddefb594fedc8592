"""Apply a payload: make the new release from the running one and from downloaded blobs.

The output consists of groups, and each group has one blob. A blob is downloaded, checked and
unpacked (``wire.payload.unpack``). Each window of usr is checked before it is written. The hash
tree is computed, not downloaded.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Protocol, cast

from proa.machine.system import downloads, http
from proa.machine.system.disk import Files
from proa.machine.system.machine import System
from proa.machine.system.progress import Report
from proa.wire.payload import format as form
from proa.wire.payload.bytecode import PayloadError
from proa.wire.payload.codec import Codec, CodecError, Zstd
from proa.wire.payload.format import Image
from proa.wire.payload.unpack import PIECE, Resources, Stored, return_freed_memory, unpack

# What messages call the files of a release when they are downloaded without a payload.
RAW_IMAGE = "raw image"

# HTTP statuses that say that the file, or this part of it, does not exist.
_NOT_THERE = (403, 404, 410, 416)
_PARTIAL = "partial-"  # followed by the sha256 of the complete blob


@dataclass(frozen=True)
class SignedPayload:
    """A payload that the repository has signed: a full image, or a delta."""

    urls: tuple[str, ...]
    """One URL for each mirror."""
    size: int
    head_length: int
    head_sha256: str
    encoder: str
    """The compressor that the machine needs to apply it."""
    source: str
    """The root hash of the /usr from which a delta starts, or "" for a full image."""
    origin: str
    """The version of that /usr, or ""."""
    scratch: int = 0
    """Bytes of free space that it needs."""

    @property
    def name(self) -> str:
        """Return what messages call this payload."""
        return f"delta from {self.origin}" if self.source else "full image"


class Unusable(Exception):
    """This payload or file cannot produce the release; another download may."""


def encoder() -> str:
    """Return the name and version of this machine's compressor, or "" if there is none."""
    try:
        return f"zstd {Zstd().version}"
    except CodecError:
        return ""


# --- Downloading --------------------------------------------------------------------------------


class Part(Protocol):
    """Downloaded bytes, some of them perhaps by an earlier run. ``size`` is their number."""

    size: int

    def add(self, data: bytes) -> None: ...
    def empty(self) -> None: ...
    def sha256(self) -> str: ...


class Mirrors:
    """Downloads from several mirrors. ``fetched`` is how many bytes came from them."""

    def __init__(self, system: System, timeouts: downloads.Timeouts, report: Report) -> None:
        self._pause = system.sleep
        self._timeouts = timeouts
        self._report = report
        self.fetched = 0

    def complete(
        self, part: Part, urls: Sequence[str], start: int, end: int, size: int, sha256: str
    ) -> str:
        """Download the rest of a part; return the URL of the mirror that had the right bytes.

        The part is from ``start`` to ``end`` in a file of ``size`` bytes. Raises :class:`Unusable`
        if a mirror has something else, and :class:`http.FetchError` if none can be reached.
        """
        problems: list[Exception] = []
        for url in urls:
            try:
                while True:
                    begun = part.size
                    for chunk in downloads.download(
                        url, start + begun, size, self._timeouts, self._pause, end=end
                    ):
                        self.fetched += len(chunk)
                        part.add(chunk)
                    if part.sha256() == sha256:
                        return url
                    part.empty()
                    if not begun:
                        raise Unusable(
                            f"{http.shown(url)} is not what was signed (its sha256 differs)"
                        )
                    self._report(f"{http.shown(url)}: an earlier part is wrong; starting over")
            except downloads.WrongSize as error:
                problems.append(Unusable(str(error)))
            except (http.FetchError, Unusable) as error:
                problems.append(error)
            if url != urls[-1]:
                self._report(f"{problems[-1]}; trying another mirror")
        # A wrong mirror matters more than an unreachable one: another download may work.
        unusable = (problem for problem in problems if isinstance(problem, Unusable))
        raise next(unusable, problems[-1] if problems else Unusable("it has no URL"))


class Payload:
    """A payload that is being applied. Its blobs are downloaded when they are needed."""

    def __init__(self, system: System, signed: SignedPayload, mirrors: Mirrors) -> None:
        """Download and check the head. Raise :class:`Unusable` or :class:`http.FetchError`."""
        self._system = system
        self._signed = signed
        self._mirrors = mirrors
        self._urls = signed.urls
        if signed.head_length > form.MAX_HEAD:
            raise Unusable(f"its head is too large ({signed.head_length} bytes)")
        with self._range(0, signed.head_length, signed.head_sha256) as kept:
            data = kept.read(0, signed.head_length)
        try:
            self.head = form.load_head(data)
        except PayloadError as error:
            raise Unusable(str(error)) from None
        if signed.head_length + self.head.body != signed.size:
            raise Unusable("its size does not match its groups")
        self.settle(0)

    @contextlib.contextmanager
    def _range(self, start: int, size: int, sha256: str) -> Iterator[PartialBlob]:
        """Download a part of the payload and check its hash.

        It is kept in a file until its output is flushed. The file need not be flushed: its hash is
        checked, and a lost part is downloaded again.
        """
        path = self._system.state_dir / f"{_PARTIAL}{sha256}"
        end = start + size
        with contextlib.closing(PartialBlob(path, size)) as kept:
            try:
                url = self._mirrors.complete(
                    kept, self._urls, start, end, self._signed.size, sha256
                )
            except http.FetchError as error:
                if error.status in _NOT_THERE:
                    raise Unusable(str(error)) from None
                raise
            # Do not wait for the failed mirrors again at the next blob.
            self._urls = (url, *(other for other in self._urls if other != url))
            yield kept

    def output(self, built: form.Built, start: int, shop: Resources) -> Iterator[bytes]:
        """Yield the bytes of usr or the boot image from ``start`` on.

        Raises :class:`Unusable` and :class:`http.FetchError`.
        """
        blob_start = self._signed.head_length
        end = 0
        if built is self.head.uki:
            blob_start += sum(entry.size for entry in self.head.usr.groups)
        try:
            for entry in built.groups:
                done = end
                end += entry.length
                if end > start:
                    with self._range(blob_start, entry.size, entry.sha256.hex()) as blob:
                        for piece in unpack(Stored(entry.size, blob.read), shop):
                            done += len(piece)
                            if done > end:
                                raise Unusable("a group produces too many bytes")
                            if done > start:
                                yield piece[start - done :]
                    if done != end:
                        raise Unusable("a group produces too few bytes")
                blob_start += entry.size
        except PayloadError as error:
            raise Unusable(f"a group cannot be unpacked: {error}") from None
        except OSError as error:
            raise Unusable(f"cannot store unpacked files: {error.strerror}") from None

    def settle(self, durable: int) -> None:
        """Remove the blobs that are not needed once ``durable`` bytes of usr are flushed."""
        needed = {self._signed.head_sha256}
        end = 0
        needed |= {entry.sha256.hex() for entry in self.head.uki.groups}
        for entry in self.head.usr.groups:
            end += entry.length
            if end > durable:
                needed.add(entry.sha256.hex())
        forget_blobs(self._system, needed)


def forget_blobs(system: System, keep: Collection[str] = ()) -> None:
    """Remove the files of all blobs except those with these hashes."""
    for path in system.state_dir.glob(f"{_PARTIAL}*"):
        if path.name.removeprefix(_PARTIAL) not in keep:
            with contextlib.suppress(OSError):
                path.unlink()


def partial_bytes(system: System) -> int:
    """Return how many bytes of blobs are kept in files."""
    return sum(path.stat().st_size for path in system.state_dir.glob(f"{_PARTIAL}*"))


class PartialBlob:
    """The bytes of a blob that were downloaded so far.

    They are in a file, because an update may use little memory, or in memory if the disk is full.
    """

    def __init__(self, path: Path, max_size: int) -> None:
        """Continue the file ``path``, or start it again if it has more than ``max_size`` bytes."""
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError:
            self._fd = os.memfd_create("blob")
        self.size = os.fstat(self._fd).st_size
        if self.size > max_size:
            self.empty()

    def empty(self) -> None:
        """Remove all bytes."""
        self.size = 0
        os.ftruncate(self._fd, 0)

    def add(self, data: bytes) -> None:
        """Append downloaded bytes."""
        try:
            Files().pwrite(self._fd, data, self.size)
        except OSError:
            # The disk may be full: continue in memory.
            data = self.read(0, self.size) + data
            self.close()
            self._fd = os.memfd_create("blob")
            self.size = 0
            Files().pwrite(self._fd, data, 0)
        self.size += len(data)

    def read(self, offset: int, size: int) -> bytes:
        """Return up to ``size`` bytes from ``offset``, or fewer if no more can be read."""
        try:
            return os.pread(self._fd, size, offset)
        except OSError:
            return b""

    def sha256(self) -> str:
        """Return the sha256 of all readable bytes, in hexadecimal."""
        digest = hashlib.sha256()
        for start in range(0, self.size, PIECE):
            digest.update(self.read(start, PIECE))
        return digest.hexdigest()

    def close(self) -> None:
        os.close(self._fd)


# --- Unpacking ------------------------------------------------------------------------------------


def open_resources(
    system: System, images: Mapping[Image, Path | None], stack: contextlib.ExitStack
) -> Resources:
    """Return what unpacking needs; its files stay open until ``stack`` is closed.

    ``images`` are the partitions and files that a payload copies from.
    """
    return_freed_memory()
    files: dict[Image, BinaryIO] = {}

    def read(image: Image, offset: int, size: int) -> bytes:
        path = images[image]
        if path is None:
            raise Unusable(f"there is no {image.name.lower()} to start from")
        try:
            if image not in files:
                files[image] = stack.enter_context(path.open("rb", buffering=0))
            data = os.pread(files[image].fileno(), size, offset)
        except OSError as error:
            raise Unusable(f"{path} cannot be read: {error.strerror}") from None
        if len(data) != size:
            raise Unusable(f"{path} ends before {offset + size} bytes")
        return data

    def scratch() -> BinaryIO:
        system.state_dir.mkdir(parents=True, exist_ok=True)
        return cast(BinaryIO, stack.enter_context(tempfile.TemporaryFile(dir=system.state_dir)))

    return Resources(read, Codec(), scratch)


def checked(pieces: Iterable[bytes], built: form.Built, start: int) -> Iterator[memoryview]:
    """Yield the bytes of an output from ``start`` on, each window after its hash was checked.

    ``start`` is the beginning of a window. What is yielded is valid until the next step.
    """
    window = memoryview(bytearray(min(form.WINDOW, built.size)))
    filled = 0
    for piece in pieces:
        while piece:
            size = min(form.WINDOW, built.size - start)
            if not size:
                raise Unusable("it produces too many bytes")
            part = piece[: size - filled]
            piece = piece[size - filled :]
            window[filled : filled + len(part)] = part
            filled += len(part)
            if filled == size:
                expected = built.windows[start // form.WINDOW]
                if hashlib.sha256(window[:size]).digest()[: form.WINDOW_HASH] != expected:
                    raise Unusable(
                        f"the output at {start >> 20} MiB has the wrong hash; the running system "
                        "may be damaged"
                    )
                for at in range(0, size, PIECE):
                    yield window[at : min(at + PIECE, size)]
                start += size
                filled = 0
