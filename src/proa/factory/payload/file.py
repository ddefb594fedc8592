"""Read, check and apply payload files.

Machines know the length and the hash of a payload's head from signed metadata. Here only the file
is known, so the checks show whether it is complete and consistent.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from proa.progress import Report, ignore
from proa.wire import manifest
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import Manifest
from proa.wire.payload import format as form
from proa.wire.payload import verity
from proa.wire.payload.bytecode import PayloadError
from proa.wire.payload.codec import Codec
from proa.wire.payload.format import Head, Image
from proa.wire.payload.unpack import Resources, Stored, return_freed_memory, unpack
from proa.wire.payload.verity import VerityError

_CHUNK = 1 << 20


@dataclass(frozen=True)
class PayloadFile:
    """A payload file with its head."""

    path: Path
    head: Head
    head_length: int
    head_sha256: str

    @property
    def size(self) -> int:
        """The size of the whole file."""
        return self.head_length + self.head.body

    @property
    def source(self) -> str:
        """The root hash of the release that it updates, or "" for a full payload."""
        return self.head.source.hex()

    @property
    def name(self) -> str:
        """The name in a repository, below the version that the payload contains."""
        return target_name(self.source)


def target_name(source: str) -> str:
    """Return the name of the payload for machines with root hash ``source``."""
    return f"from-{source[:16]}.payload" if source else "full.payload"


def payload_error(path: Path, reason: str) -> UserError:
    """Return the error for an unusable payload."""
    return UserError(
        f"{path}: {reason}",
        hint="make it again with `proa payload make`",
        kind=ErrorKind.INVALID_PAYLOAD,
    )


def open_payload(path: Path) -> PayloadFile:
    """Read the head of a payload, and check the size of the file."""
    try:
        size = path.stat().st_size
        with path.open("rb") as file:
            data = file.read(form.MAX_HEAD)
    except OSError as error:
        raise payload_error(path, f"cannot read the file: {error.strerror}") from None
    try:
        head, length = form.find_head(data)
    except PayloadError as error:
        raise payload_error(path, str(error)) from None
    if form.dump_head(head) != data[:length]:
        raise payload_error(path, "the head is not in its canonical form")
    if (expected := length + head.body) != size:
        problem = "is truncated" if size < expected else "has extra data at the end"
        raise payload_error(path, f"{problem}: it has {size} bytes instead of {expected}")
    return PayloadFile(path, head, length, hashlib.sha256(data[:length]).hexdigest())


def check_blobs(payload: PayloadFile) -> None:
    """Check the hashes of all groups."""
    for _ in blobs(payload):
        pass


def blobs(payload: PayloadFile) -> Iterator[tuple[str, form.GroupEntry, bytes]]:
    """Yield (file, group, blob) of each group after checking its hash."""
    with payload.path.open("rb") as file:
        file.seek(payload.head_length)
        for name, built in outputs(payload.head):
            for number, group in enumerate(built.groups, start=1):
                data = file.read(group.size)
                if hashlib.sha256(data).digest() != group.sha256:
                    group_name = f"group {number} of {name}"
                    raise payload_error(
                        payload.path, f"is damaged: {group_name} has the wrong hash"
                    )
                yield name, group, data


_OLD_NAMES = {
    Image.OLD_USR: "the old usr.erofs",
    Image.NEW_USR: "the new usr.erofs",
    Image.OLD_UKI: "the old proa.efi",
}


def outputs(head: Head) -> tuple[tuple[str, form.Built], ...]:
    """Return the files that consist of groups, in the order of the payload."""
    return (manifest.USR, head.usr), (manifest.UKI, head.uki)


# --- Applying -----------------------------------------------------------------------------------


def find_origin(payload: PayloadFile, source: Path | None, uki: Path | None) -> dict[Image, Path]:
    """Return the images that a payload updates: in the release directory ``source``, or a file.

    Raises :class:`UserError` if they are from another release.
    """
    if not payload.source:
        return {}
    if source is None:
        raise _source_error(
            f"{payload.path} is a delta", "add the release that it updates: --source DIR"
        )
    if source.is_dir():
        uki = uki or source / manifest.UKI
        source = source / manifest.USR
    images = {Image.OLD_USR: source} | ({Image.OLD_UKI: uki} if uki else {})
    for path in images.values():
        if not path.exists():
            raise _source_error(f"{path} is missing", "use a release directory, or its images")
    tree = source.with_name(manifest.USR_VERITY)
    size = source.stat().st_size
    problem = ""
    if source.is_file() and size != payload.head.source_size:
        problem = f"it has {size} bytes instead of {payload.head.source_size}"
    elif tree.is_file() and (root_hash := _root_hash(source, tree)) != payload.source:
        problem = f"its root hash is {root_hash[:16]}…"
    if problem:
        raise _source_error(
            f"{source} is from another release: {problem}",
            f"use the release with root hash {payload.source[:16]}…",
        )
    return images


def _root_hash(usr: Path, tree: Path) -> str:
    try:
        with tree.open("rb") as file, usr.open("rb") as image:
            salt, _, _ = verity.read_superblock(file.read(512))
            return verity.root_hash(iter(lambda: image.read(_CHUNK), b""), salt)
    except (OSError, VerityError) as error:
        raise _source_error(f"{tree}: {error}", "the release is incomplete or modified") from None


def _source_error(message: str, hint: str) -> UserError:
    return UserError(message, hint=hint, kind=ErrorKind.PAYLOAD_SOURCE)


def apply(
    payload: PayloadFile,
    origin: Mapping[Image, Path],
    out: Path,
    codec: Codec,
    report: Report = ignore,
) -> None:
    """Write ``usr.erofs``, ``usr.verity`` and ``proa.efi`` to the directory ``out``.

    The files appear when all are complete and verified.
    """
    return_freed_memory()
    out.mkdir(parents=True, exist_ok=True)
    check_blobs(payload)
    with contextlib.ExitStack() as s:
        scratch = Path(s.enter_context(tempfile.TemporaryDirectory(dir=out, prefix=".apply-")))
        usr = s.enter_context((scratch / manifest.USR).open("w+b"))
        files: dict[Image, BinaryIO] = {Image.NEW_USR: usr}
        for image, path in origin.items():
            files[image] = s.enter_context(path.open("rb"))
        body = s.enter_context(payload.path.open("rb"))
        body.seek(payload.head_length)
        report("making usr.erofs")
        _make(payload, payload.head.usr, body, files, codec, usr)
        report("computing the verity tree")
        _make_verity(payload, usr, scratch / manifest.USR_VERITY)
        report("making proa.efi")
        uki = s.enter_context((scratch / manifest.UKI).open("wb"))
        _make(payload, payload.head.uki, body, files, codec, uki)
        uki.flush()
        for file in manifest.PAYLOAD_FILES:
            (scratch / file).replace(out / file)


def _make(
    payload: PayloadFile,
    built: form.Built,
    body: BinaryIO,
    files: dict[Image, BinaryIO],
    codec: Codec,
    out: BinaryIO,
) -> None:
    reason = "the result has the wrong hash"
    try:
        if make_output(built, body, files, codec, out.write) == built.sha256:
            out.flush()
            return
    except PayloadError as error:
        reason = str(error)
    if not payload.source:
        raise payload_error(payload.path, reason)
    # All groups have the right hash, so the problem is the source.
    raise _source_error(
        f"cannot apply {payload.path}: {reason}",
        f"the source is modified or does not have the root hash {payload.source[:16]}…, or the "
        f"compressor is not {payload.head.encoder or 'the right one'}",
    )


def make_output(
    built: form.Built,
    body: BinaryIO,
    files: Mapping[Image, BinaryIO],
    codec: Codec,
    write: Callable[[bytes], object] = len,
) -> bytes:
    """Build an output from the groups in ``body``, and return its sha256."""

    def read(image: Image, offset: int, size: int) -> bytes:
        if image not in files:
            raise _source_error(
                f"the payload needs {_OLD_NAMES[image]}",
                "add it with --source DIR or --uki FILE",
            )
        return os.pread(files[image].fileno(), size, offset)

    digest = hashlib.sha256()
    for group in built.groups:
        with contextlib.ExitStack() as stack:
            resources = Resources(
                read, codec, lambda: stack.enter_context(tempfile.TemporaryFile())
            )
            for piece in unpack(_within(body, group.size), resources):
                digest.update(piece)
                write(piece)
            body.seek(group.size, os.SEEK_CUR)
    return digest.digest()


def _within(body: BinaryIO, size: int) -> Stored:
    """Return the next ``size`` bytes of ``body`` as a blob."""
    start = body.tell()
    return Stored(size, lambda offset, length: os.pread(body.fileno(), length, start + offset))


def _make_verity(payload: PayloadFile, usr: BinaryIO, out: Path) -> None:
    expected = payload.head.verity
    tree = verity.Tree(expected.salt)
    usr.seek(0)
    while piece := usr.read(_CHUNK):
        tree.update(piece)
    digest = hashlib.sha256()
    try:
        with out.open("wb") as file:
            for piece in tree.device(uuid.UUID(bytes=expected.uuid)):
                digest.update(piece)
                file.write(piece)
    except VerityError as error:
        raise payload_error(payload.path, str(error)) from None
    if digest.digest() != expected.sha256 or out.stat().st_size != expected.size:
        raise payload_error(payload.path, "the verity tree does not match the image")


def compare(payload: PayloadFile, new: Manifest) -> None:
    """Raise unless the payload contains the release with this manifest."""
    for name, size, sha256 in list_files(payload.head):
        expected = new.files[name]
        if (size, sha256) != (expected.size, expected.sha256):
            raise payload_error(payload.path, f"contains another {name} than {new.version}")


def list_files(head: Head) -> tuple[tuple[str, int, str], ...]:
    """Return (name, size, sha256) of each file that a payload gives."""
    return (
        (manifest.USR, head.usr.size, head.usr.sha256.hex()),
        (manifest.USR_VERITY, head.verity.size, head.verity.sha256.hex()),
        (manifest.UKI, head.uki.size, head.uki.sha256.hex()),
    )
