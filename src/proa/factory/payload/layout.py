"""Plan how a machine writes a new image: which bytes it copies, patches or compresses.

The result is a list of groups. Each writes the next part of the image and has the patches for it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from proa.factory.payload import compare, pack, patches
from proa.factory.payload.compare import File, Region, Usr
from proa.wire.payload import format as form
from proa.wire.payload.codec import CodecError, Encoding
from proa.wire.payload.erofs import Extent
from proa.wire.payload.format import (
    Copy,
    Drop,
    Encode,
    Frame,
    Hold,
    Item,
    Patch,
    Plain,
    Plan,
    Source,
    Step,
    Zero,
)

# The approximate compressed size of a group. A machine holds one group in memory, and downloads it
# again if it was interrupted.
GROUP = 3 << 20

FILES, META, INNER = 0, 1, 2  # lanes


@dataclass(frozen=True)
class Literal:
    """Bytes ``start`` to ``end`` of the new image, to patch from the old image's metadata."""

    start: int
    end: int


@dataclass(frozen=True)
class Cluster:
    """An extent of a changed file, after ``padding`` zero bytes."""

    file: File
    index: int
    padding: int

    @property
    def extent(self) -> Extent:
        return self.file.extents[self.index]


Part = Copy | Literal | Cluster | Zero


def lay_out(old: Usr | None, new: Usr, encoding: Encoding) -> list[Part]:
    """Return the parts of the new image, in order."""
    old_data = compare.index_data(old) if old else compare.DataIndex({}, {}, frozenset())
    reproducible: dict[bytes, bool] = {}
    parts: list[Part] = []
    for region in new.regions():
        for part in _parts(region, old, new, old_data, parts) or _changed_parts(
            region, new, encoding, old_data, reproducible
        ):
            _append(parts, part)
    return parts


def _parts(
    region: Region,
    old: Usr | None,
    new: Usr,
    old_data: compare.DataIndex,
    parts: Sequence[Part],
) -> list[Part]:
    """Return copies from the old image if it contains the region."""
    if old is None:
        return []
    length = region.end - region.start
    last = parts[-1] if parts else None
    if isinstance(last, Copy):
        # Extending the last copy costs nothing, and works for metadata too.
        at = last.offset + last.length
        if old.data[at : at + length] == new.data[region.start : region.end]:
            return [Copy(at, length)]
    if region.extent is None:
        return []
    if not region.inline:
        digest = hashlib.sha256(new.read(region.start, length)).digest()
        if digest in old_data.regions:
            return [Copy(old_data.regions[digest], length)]
    # The tail of a file can be inlined in only one of the images.
    extent = region.extent
    digest = hashlib.sha256(new.read(extent.physical, extent.stored)).digest()
    if digest in old_data.extents and not (region.inline and digest in old_data.inline):
        padding = extent.physical - region.start
        copied = Copy(old_data.extents[digest], extent.stored)
        return [Zero(padding), copied] if padding else [copied]
    return []


def _changed_parts(
    region: Region,
    new: Usr,
    encoding: Encoding,
    old_data: compare.DataIndex,
    reproducible: dict[bytes, bool],
) -> list[Part]:
    """Return a cluster of a changed file, or a literal to patch from the old metadata."""
    file = region.file
    extent = region.extent
    literal = Literal(region.start, region.end)
    if file is None or extent is None:
        return [literal]
    if region.inline and (
        extent.algorithm == "raw"
        or hashlib.sha256(new.read(extent.physical, extent.stored)).digest() in old_data.inline
    ):
        return [literal]
    if file.sha256 not in reproducible:
        reproducible[file.sha256] = _encodes(file, new, encoding)
    if not reproducible[file.sha256]:
        return [literal]
    return [Cluster(file, file.extents.index(extent), extent.physical - region.start)]


def _append(parts: list[Part], part: Part) -> None:
    last = parts[-1] if parts else None
    match last, part:
        case Copy(before, length), Copy(offset, more) if before + length == offset:
            parts[-1] = Copy(before, length + more)
        case Literal(start, end), Literal(begin, stop) if end == begin:
            parts[-1] = Literal(start, stop)
        case _:
            parts.append(part)


def _encodes(file: File, new: Usr, encoding: Encoding) -> bool:
    """Return whether the compressor gives exactly the clusters of a file."""
    for extent in file.extents:
        if extent.algorithm == "raw":
            continue
        stored = new.read(extent.physical, extent.stored)
        try:
            plain = new.plain([extent])
            if new.codec.encode(encoding, plain, extent.stored) != stored:
                return False
        except CodecError:
            return False
    return True


# --- Groups ---------------------------------------------------------------------------------------


@dataclass
class _Held:
    """``length`` bytes that step ``step`` holds back, and step ``taken`` writes."""

    step: int
    length: int
    taken: int | None = None


@dataclass(frozen=True)
class Kernel:
    """The patches of a kernel, with their sources: before its zstd frame, in it, and after it."""

    head: tuple[patches.SizedPatch, Source | None]
    inner: tuple[patches.SizedPatch, Source | None]
    tail: tuple[patches.SizedPatch, Source | None]
    frame: Frame
    extents: int


@dataclass
class Group:
    """A group under construction. ``streams`` has (control, diff, extra) of each lane."""

    sources: list[Source] = field(default_factory=list)
    lanes: tuple[list[Item], ...] = field(default_factory=lambda: ([], [], []))
    streams: tuple[tuple[bytearray, ...], ...] = field(
        default_factory=lambda: tuple(tuple(bytearray() for _ in range(3)) for _ in range(3))
    )
    steps: list[Step] = field(default_factory=list)
    meta: bytearray = field(default_factory=bytearray)
    held: dict[tuple[bytes, int], _Held] = field(default_factory=dict)
    # The current file in lane FILES, its next extent, and the end of its patch.
    file: File | None = None
    next: int = 0
    end: int = 0
    weight: int = 0
    # What the format limits: held bytes that are written, and the plan's entries without its steps.
    held_bytes: int = 0
    entries: int = 0

    def add(self, lane: int, source: Source | None, sized_patch: patches.SizedPatch) -> None:
        """Append a patch to a lane."""
        number = 0
        if source is not None:
            if source not in self.sources:
                self.sources.append(source)
                self.entries += 1 + len(source.extents)
            number = self.sources.index(source) + 1
        self.lanes[lane].append(Patch(number, sized_patch.size, len(sized_patch.patch.control)))
        for stream, data in zip(self.streams[lane], sized_patch.patch, strict=True):
            stream += data
        self.weight += sized_patch.weight
        self.entries += 1

    def has_room_for(self, part: Part) -> bool:
        """Return whether the group can write one more part."""
        if isinstance(part, Cluster) and (held := self.held.get((part.file.sha256, part.index))):
            return self.held_bytes + held.length <= form.MAX_HELD_BYTES
        if isinstance(part, Cluster) and self.has(part.file, part.index):
            return True
        # The rest is for the steps of the files that the group has begun.
        if self.entries + len(self.steps) > form.MAX_ENTRIES // 2:
            return False
        return isinstance(part, Copy | Zero) or self.weight + len(self.meta) // 3 <= GROUP

    def has(self, file: File, index: int) -> bool:
        """Return whether the group has an extent of a file."""
        in_lane = self.file is file and self.next <= index < self.end
        return in_lane or (file.sha256, index) in self.held

    def begin(
        self,
        file: File,
        first: int,
        sized_patch: patches.SizedPatch | Kernel,
        source: Source | None,
    ) -> None:
        """Add the patch of ``file``, which starts at extent ``first``, to lane FILES."""
        self.hold_back(self.end)
        if isinstance(sized_patch, Kernel):
            self.add(FILES, sized_patch.head[1], sized_patch.head[0])
            self.add(INNER, sized_patch.inner[1], sized_patch.inner[0])
            self.lanes[FILES].append(sized_patch.frame)
            self.add(FILES, sized_patch.tail[1], sized_patch.tail[0])
        else:
            self.add(FILES, source, sized_patch)
        self.file, self.next, self.end = file, first, first + sized_patch.extents

    def take(self, file: File, index: int) -> None:
        """Write an extent of a file."""
        extent = file.extents[index]
        held = self.held.get((file.sha256, index))
        if held is None:
            self.hold_back(index)
            self.next = index + 1
        else:
            held.taken = len(self.steps)
            self.held_bytes += held.length
        if extent.algorithm == "raw":
            self.steps.append(Plain(FILES, extent.plain))
        else:
            self.steps.append(Encode(FILES, extent.algorithm, extent.plain, extent.stored))

    @property
    def scratch(self) -> int:
        """Bytes that the machine needs on disk for decompressed old files."""
        return sum(source.inner.plain for source in self.sources if source.inner)

    def hold_back(self, end: int) -> None:
        """Hold back the extents before number ``end``, because they come later in the output."""
        if self.file is None:
            return
        for index in range(self.next, end):
            extent = self.file.extents[index]
            self.held[self.file.sha256, index] = _Held(len(self.steps), extent.plain)
            self.steps.append(Hold(FILES, extent.plain))
        self.next = max(self.next, end)

    def finished_steps(self) -> tuple[Step, ...]:
        """Return the steps. Drop bytes that were held back and never written."""
        numbers: dict[int, int] = {}
        steps = list(self.steps)
        for held in sorted(self.held.values(), key=lambda h: h.step):
            if held.taken is None:
                steps[held.step] = Drop(FILES, held.length)
            else:
                numbers[held.taken] = form.MAX_LANES + len(numbers)
        for index, number in numbers.items():
            step = steps[index]
            if isinstance(step, Encode | Plain):
                steps[index] = replace(step, lane=number)
        return tuple(steps)


def make_groups(
    parts: Sequence[Part],
    new: Usr,
    patch_for: Callable[[File, int], tuple[int, patches.SizedPatch | Kernel, Source | None]],
) -> Iterator[Group]:
    """Yield the groups that write ``parts``.

    ``patch_for`` returns a patch that contains a given extent of a file, with the first extent of
    the patch and its source.
    """
    group = Group()
    for part in parts:
        if not group.has_room_for(part):
            yield group
            group = Group()
        match part:
            case Copy() | Zero():
                group.steps.append(part)
            case Literal(start, end):
                group.meta += new.read(start, end - start)
                group.steps.append(Plain(META, end - start))
            case Cluster(file, index, padding):
                if not group.has(file, index):
                    group.begin(file, *patch_for(file, index))
                if padding:
                    group.steps.append(Zero(padding))
                group.take(file, index)
    yield group


def pack_group(group: Group, encoding: Encoding, fast: bool) -> bytes:
    """Return a group as it is in the payload."""
    group.hold_back(group.end)
    plan = Plan(
        tuple(group.sources),
        tuple(map(tuple, group.lanes)),
        group.finished_steps(),
        encoding.level,
        encoding.cluster,
    )
    lanes = [[pack.pack(bytes(stream), fast=fast) for stream in lane] for lane in group.streams]
    return form.dump_blob(pack.pack(form.dump_plan(plan), fast=False), lanes)
