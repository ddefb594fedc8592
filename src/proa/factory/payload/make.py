"""Make payloads: small files from which a machine with one release builds another.

Compare the two /usr images (``compare``), make a patch for each changed file (``patches``), arrange
the patches in groups (``layout``) and compress each group (``pack``). Finally, apply the payload as
a machine does and compare every byte.

Patches are made in parallel. They are kept by the hashes of both files, so that deltas from several
older releases can share them.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from proa.factory.cache import prune_patches
from proa.factory.image import frames
from proa.factory.payload import boot_payload, bsdiff, compare, patch, patches, workers
from proa.factory.payload import file as payload_file
from proa.factory.payload.boot_recipe import RecipeError
from proa.factory.payload.compare import File, Region, Usr
from proa.factory.payload.layout import (
    INNER,
    META,
    Cluster,
    Group,
    Kernel,
    Part,
    lay_out,
    make_groups,
    pack_group,
)
from proa.factory.payload.workers import Workers
from proa.progress import Report
from proa.wire import manifest
from proa.wire.architecture import AMD64
from proa.wire.errors import UserError
from proa.wire.manifest import Manifest
from proa.wire.payload import bzimage, verity
from proa.wire.payload import format as form
from proa.wire.payload.codec import Codec, CodecError, Encoding
from proa.wire.payload.erofs import Extent
from proa.wire.payload.format import Frame, Image, Inner, Source
from proa.wire.payload.patch import is_arm64

# The most bytes of a file that a machine holds back because a later part comes first in the image.
_MAX_HELD_BACK = 1 << 20
_KERNEL_RATIO = 5  # kernels are compared without their compression


@dataclass(frozen=True)
class Release:
    """A release directory with its manifest."""

    directory: Path
    manifest: Manifest

    @property
    def usr(self) -> Path:
        return self.directory / manifest.USR

    @property
    def uki(self) -> Path:
        return self.directory / manifest.UKI


def open_release(directory: Path) -> Release:
    """Read a release's manifest and check the size of its files. Raises :class:`UserError`."""
    try:
        content = manifest.load((directory / manifest.MANIFEST).read_bytes())
    except OSError as error:
        raise UserError(
            f"{directory} is not a release: {error.strerror}",
            hint="use the directory of `proa build --out`",
        ) from None
    except manifest.ManifestError as error:
        raise UserError(f"{directory / manifest.MANIFEST}: {error}") from None
    for name in manifest.PAYLOAD_FILES:
        file = content.files.get(name)
        path = directory / name
        if file is None or not path.is_file() or path.stat().st_size != file.size:
            raise UserError(
                f"{path} is missing or does not match the manifest",
                hint="the release is incomplete or modified; build it again",
            )
    return Release(directory, content)


@dataclass(frozen=True)
class Tools:
    """The tools for making payloads: a compressor, a directory for patches, and worker processes.

    Machines check ``encoder``, the name of the compressor, before they apply a payload.
    """

    codec: Callable[[], Codec]
    store: Path
    workers: int
    encoder: str


def make(old: Release | None, new: Release, out: Path, tools: Tools, report: Report) -> form.Head:
    """Make the payload that updates ``old`` to ``new``, or a full one if ``old`` is None.

    Write it to the file ``out``. If this is interrupted, finished patches are kept for the next
    time. Raises :class:`UserError`.
    """
    encoding = _encoding(new)
    report("comparing the two images" if old else "reading the image")
    with ThreadPoolExecutor(1) as thread:
        reading = thread.submit(Usr, old.usr, tools.codec()) if old else None
        new_usr = Usr(new.usr, tools.codec())
        old_usr = reading.result() if reading else None
    parts = lay_out(old_usr, new_usr, encoding)
    out.parent.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=out.parent, prefix=f".{out.name}.") as scratch,
        workers.started(tools.workers, Path(scratch)) as pool,
    ):
        source = _Patches(old_usr, new_usr, tools, pool, report)
        if new.manifest.architecture == AMD64.name:
            source.forget_arm64_files()
        source.prepare(parts)
        blobs = Path(scratch) / "blobs"
        with blobs.open("w+b") as body:
            usr: list[form.GroupEntry] = []
            usr_room = 0
            total = len(new_usr.data) >> 20
            for group, blob in _pack_all(_with_meta(parts, source), encoding, pool, old is None):
                usr.append(_write_blob(body, form.written(group.steps), blob))
                usr_room = max(usr_room, group.scratch)
                report(f"compressing: {sum(entry.length for entry in usr) >> 20} of {total} MiB")
            uki = []
            room = 0
            if new.uki.stat().st_size:  # extensions have no boot image
                report("comparing the boot images")
                try:
                    length, blob, room = boot_payload.group(
                        old.uki if old else None, old_usr, new.uki, new_usr, encoding, tools.codec()
                    )
                except RecipeError as error:
                    raise UserError(f"the boot image of {new.directory}: {error}") from None
                uki.append(_write_blob(body, length, blob))
            scratch_size = max(room, usr_room)
            encoder = tools.encoder if encoding.algorithm == "zstd" else ""
            head = _head(old, new, encoder, usr, uki, scratch_size)
            report("verifying the payload")
            body.seek(0)
            _check(old, new, head, body, tools)
            finished = Path(scratch) / "payload"
            with finished.open("wb") as file:
                file.write(form.dump_head(head))
                body.seek(0)
                while piece := body.read(1 << 20):
                    file.write(piece)
            finished.replace(out)
    prune_patches(tools.store, time.time())
    return head


def _encoding(release: Release) -> Encoding:
    compression = release.manifest.inputs.get("compression", "zstd")
    return Encoding("zstd", 3) if compression == "zstd" else Encoding("lz4", 0)


class _Patches:
    """The patches between two images. They are made in parallel before groups need them."""

    def __init__(
        self, old: Usr | None, new: Usr, tools: Tools, pool: Workers, report: Report
    ) -> None:
        self.old = old
        self.new = new
        self._tools = tools
        self._pool = pool
        self._report = report
        self._counterparts = dict(compare.counterparts(old, new)) if old else {}
        self._forget_large_files()
        self._unused: dict[bytes, dict[range, patches.SizedPatch | None]] = {}
        """The patches of each file by their extents. Those of new files are made when needed."""
        self._kernels: dict[bytes, Kernel] = {}
        self.old_meta = _meta_source(old) if old else None
        self.old_meta_bytes = (
            b"".join(old.read(e.physical, e.stored) for e in self.old_meta.extents)
            if old and self.old_meta
            else b""
        )

    def _forget_large_files(self) -> None:
        """Send changed files whole if this host lacks the memory to compare them."""
        largest = bsdiff.largest()
        for digest, file in list(self._counterparts.items()):
            size = sum(extent.plain for extent in file.extents)
            if file.paths[0].endswith("/vmlinuz"):
                size *= _KERNEL_RATIO
            if file.sha256 != digest and size > largest:
                del self._counterparts[digest]

    def forget_arm64_files(self) -> None:
        """Send changed programs for arm64 whole: earlier releases cannot apply their patches."""
        for digest, file in list(self._counterparts.items()):
            if self.old and file.sha256 != digest and is_arm64(self.old.plain(file.extents[:1])):
                del self._counterparts[digest]

    def prepare(self, parts: Sequence[Part]) -> None:
        """Make the patches of all files in ``parts``."""
        files = {part.file.sha256: part.file for part in parts if isinstance(part, Cluster)}
        # Start with the kernel, which takes longest.
        kernels = {}
        for digest, file in list(files.items()):
            if file.paths[0].endswith("/vmlinuz") and (started := self._kernel(file)) is not None:
                kernels[digest] = started
                del files[digest]
        missing: dict[bytes, File] = {}
        for digest, file in files.items():
            if digest not in self._counterparts:
                counts = patches.literal_counts([extent.plain for extent in file.extents])
                self._unused[digest] = dict.fromkeys(_ranges(counts))
            elif (cached := patches.load(self._tools.store, self._key(file))) is not None:
                self._take(file, cached)
            else:
                missing[digest] = file
        kernel_steps = self._learn(missing.values())
        made = self._make_all(missing.values(), kernel_steps)
        for done, (file, sized_patches) in enumerate(made, start=1):
            patches.save(self._tools.store, self._key(file), sized_patches)
            self._take(file, sized_patches)
            self._report(f"making patches: {done} of {len(missing)} ({file.paths[0]})")
        for digest, finish in kernels.items():
            self._report("comparing the kernels")
            self._kernels[digest] = finish()

    def _make_all(
        self, files: Iterable[File], kernel_steps: patch.Steps | None
    ) -> Iterator[tuple[File, list[patches.SizedPatch]]]:
        """Yield each file with its patch as soon as that is made."""
        started = {}
        for file in files:
            started[self._start(file, kernel_steps)] = file
            for future in [future for future in started if future.done()]:
                yield started.pop(future), future.result()
        for future in as_completed(started):
            yield started[future], future.result()

    def _learn(self, files: Iterable[File]) -> patch.Steps | None:
        """Return what has changed in all modules of the kernel, if there are several."""
        modules = [file for file in files if file.paths[0].endswith(".ko")]
        if len(modules) < 2:
            return None
        self._report("comparing the kernel modules")
        return self._pool.learn([self._save_versions(module) for module in modules])

    def _kernel(self, file: File) -> Callable[[], Kernel] | None:
        """Start to compare the uncompressed kernels, if a machine can compress the new one."""
        before = self._counterparts.get(file.sha256)
        if before is None:
            return None
        old = self._before(file)
        new = self.new.plain(file.extents)
        try:
            old_payload, new_payload = bzimage.locate(old), bzimage.locate(new)
            old_inner = self._unpack(old[old_payload.offset : old_payload.frame_end])
            new_inner = self._unpack(new[new_payload.offset : new_payload.frame_end])
            again = self.new.codec.zstd.encode_frame([new_inner], frames.PARAMETERS, len(new_inner))
            if b"".join(again) != new[new_payload.offset : new_payload.frame_end]:
                return None
        except (bzimage.BzImageError, CodecError):
            return None
        source = Source(Image.OLD_USR, before.extents)
        inner = Source(
            Image.OLD_USR,
            before.extents,
            Inner(old_payload.offset, old_payload.frame_size, len(old_inner)),
        )
        head = new[: new_payload.offset]
        tail = new[new_payload.frame_end :]
        # After the frame come about 200 kB of code that rarely changes.
        tail_patch = patches.wrap(
            patch.make_from_part(old, old_payload.frame_end, tail), 1, len(tail)
        )
        head_patch = patches.wrap(
            patch.make_from_part(old[: old_payload.offset], 0, head), 1, len(head)
        )
        inner_patch = self._start_one(old_inner, new_inner)
        frame = Frame(INNER, len(new_inner), new_payload.frame_size, frames.PARAMETERS)
        return lambda: Kernel(
            head=(head_patch, source),
            inner=(inner_patch(), inner),
            tail=(tail_patch, source),
            frame=frame,
            extents=len(file.extents),
        )

    def _unpack(self, frame: bytes) -> bytes:
        return b"".join(self.new.codec.zstd.decode_frame([frame]))

    def _start_one(self, old: bytes, new: bytes) -> Callable[[], patches.SizedPatch]:
        """Start to make one patch, unless it is cached."""
        key = patches.key(hashlib.sha256(old).digest(), hashlib.sha256(new).digest())
        cached = patches.load(self._tools.store, key)
        if cached is not None and len(cached) == 1:
            return lambda: cached[0]
        future = self._pool.compare(
            patches.make_whole, self._pool.save([old]), self._pool.save([new])
        )

        def finish() -> patches.SizedPatch:
            sized_patch = future.result()
            patches.save(self._tools.store, key, [sized_patch])
            return sized_patch

        return finish

    def _before(self, file: File) -> bytes:
        """Return the content of a file's old version, or b"" if it has none."""
        old = self._counterparts.get(file.sha256)
        return self.old.plain(old.extents) if self.old and old else b""

    def _key(self, file: File) -> str:
        old = self._counterparts.get(file.sha256)
        return patches.key(old.sha256 if old else None, file.sha256)

    def _start(
        self, file: File, kernel_steps: patch.Steps | None
    ) -> Future[list[patches.SizedPatch]]:
        sizes = [extent.plain for extent in file.extents]
        kernel = kernel_steps if file.paths[0].endswith(".ko") else None
        return self._pool.compare(patches.make, *self._save_versions(file), sizes, kernel)

    def _save_versions(self, file: File) -> tuple[Path, Path]:
        """Save the old and the new content of a file for a worker."""
        old = self._pool.save([self._before(file)])
        return old, self._pool.save(self.new.plain([extent]) for extent in file.extents)

    def _take(self, file: File, sized_patches: Sequence[patches.SizedPatch]) -> None:
        ranges = _ranges(part.extents for part in sized_patches)
        self._unused[file.sha256] = dict(zip(ranges, sized_patches, strict=True))

    def find(
        self, file: File, index: int
    ) -> tuple[int, patches.SizedPatch | Kernel, Source | None]:
        """Return a patch that contains extent ``index`` of ``file``, with its first extent and its
        source. Each patch is returned once."""
        old = self._counterparts.get(file.sha256)
        source = Source(Image.OLD_USR, old.extents) if old else None
        if file.sha256 in self._kernels and index == 0:
            return 0, self._kernels.pop(file.sha256), source
        unused = self._unused.get(file.sha256, {})
        for numbers in unused:
            before = sum(extent.plain for extent in file.extents[numbers.start : index])
            if index in numbers and before <= _MAX_HELD_BACK:
                return numbers.start, unused.pop(numbers) or self._make_now(file, numbers), source
        # The group has ended within this file, or the tail of a large file comes first.
        return index, self._make_now(file, range(index, index + 1)), source

    def _make_now(self, file: File, numbers: range) -> patches.SizedPatch:
        extents = file.extents[numbers.start : numbers.stop]
        sizes = [extent.plain for extent in extents]
        (sized_patch,) = patches.make(self._before(file), self.new.plain(extents), sizes)
        return sized_patch


def _ranges(counts: Iterable[int]) -> list[range]:
    """Return consecutive ranges of these lengths."""
    return [range(*ends) for ends in itertools.pairwise(itertools.accumulate(counts, initial=0))]


def _meta_source(old: Usr) -> Source:
    """Return the metadata of the old image as one source."""
    extents: list[Extent] = []
    logical = 0
    for region in old.regions():
        if region.file is not None and not region.inline:
            continue
        size = region.end - region.start
        if extents and extents[-1].physical + extents[-1].stored == region.start:
            last = extents.pop()
            logical -= last.stored
            size += last.stored
            region = Region(last.physical, region.end)
        extents.append(Extent(logical, size, region.start, size, "raw"))
        logical += size
    return Source(Image.OLD_USR, tuple(extents))


def _with_meta(parts: Sequence[Part], source: _Patches) -> Iterator[Group]:
    """Yield the groups of /usr, including the patches of the metadata."""
    for group in make_groups(parts, source.new, source.find):
        if group.meta:
            sized_patch = patches.make_metadata(source.old_meta_bytes, bytes(group.meta))
            group.add(META, source.old_meta, sized_patch)
        yield group


def _pack_all(
    groups: Iterable[Group], encoding: Encoding, pool: Workers, fast: bool
) -> Iterator[tuple[Group, bytes]]:
    """Yield each group with its compressed form. Only a few are in memory at a time."""
    started = deque[tuple[Group, Future[bytes]]]()
    for group in groups:
        started.append((group, pool.pool.submit(pack_group, group, encoding, fast)))
        if len(started) > 2 * pool.count:
            oldest, future = started.popleft()
            yield oldest, future.result()
    for group, future in started:
        yield group, future.result()


def _write_blob(body: BinaryIO, length: int, blob: bytes) -> form.GroupEntry:
    if len(blob) > form.MAX_BLOB:
        raise UserError(f"a group has {len(blob)} bytes, which is too large; this is a bug in proa")
    body.write(blob)
    return form.GroupEntry(length, len(blob), hashlib.sha256(blob).digest())


def _head(
    old: Release | None,
    new: Release,
    encoder: str,
    usr: Sequence[form.GroupEntry],
    uki: Sequence[form.GroupEntry],
    scratch: int,
) -> form.Head:
    with new.usr.open("rb") as image:
        windows = tuple(
            hashlib.sha256(window).digest()[: form.WINDOW_HASH]
            for window in iter(lambda: image.read(form.WINDOW), b"")
        )
    with (new.directory / manifest.USR_VERITY).open("rb") as file:
        salt, uuid, _ = verity.read_superblock(file.read(512))
    files = [new.manifest.files[name] for name in manifest.PAYLOAD_FILES]
    (usr_size, usr_hash), (verity_size, verity_hash), (uki_size, uki_hash) = (
        (file.size, bytes.fromhex(file.sha256)) for file in files
    )
    return form.Head(
        encoder=encoder,
        source=bytes.fromhex(old.manifest.root_hash) if old else b"",
        source_size=old.manifest.files[manifest.USR].size if old else 0,
        usr=form.Built(usr_size, usr_hash, tuple(usr), windows),
        verity=form.Verity(verity_size, verity_hash, salt, uuid.bytes),
        uki=form.Built(uki_size, uki_hash, tuple(uki)),
        scratch=scratch,
    )


def _check(
    old: Release | None, new: Release, head: form.Head, body: BinaryIO, tools: Tools
) -> None:
    """Apply the payload as a machine does. Raise unless the result is the release."""
    with contextlib.ExitStack() as stack:
        files = {Image.NEW_USR: stack.enter_context(new.usr.open("rb"))}
        if old:
            files[Image.OLD_USR] = stack.enter_context(old.usr.open("rb"))
            files[Image.OLD_UKI] = stack.enter_context(old.uki.open("rb"))
        for name, built in payload_file.outputs(head):
            sha256 = payload_file.make_output(built, body, files, tools.codec())
            if sha256 != built.sha256:
                raise UserError(
                    f"the payload does not give the correct {name} of {new.manifest.version}",
                    hint="this is a bug in proa; no payload was written",
                )
