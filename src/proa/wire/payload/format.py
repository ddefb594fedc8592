"""Read and write the structures of update payloads.

A payload consists of a **head**, followed by a **blob** for each group. The signed metadata has the
size and the hash of the head, and the head has those of the blobs, so nothing is parsed before it
has been checked. ``docs/reference/payload-format.md`` specifies both.

Each blob has a :class:`Plan`, whose layout :func:`dump_plan` defines. Released machines read it, so
a new image, packing, item, step or kind of patch needs a feature bit in the head.

:mod:`proa.wire.payload.unpack` builds the files of a release from the groups.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import pairwise
from lzma import FILTER_LZMA2

from proa.wire.payload.bytecode import PayloadError, Reader, Writer
from proa.wire.payload.codec import Algorithm
from proa.wire.payload.erofs import Extent

MAGIC = b"PROAPLD1"

# Machines check each window of an output before they write it; in bytes.
WINDOW = 4 << 20
WINDOW_HASH = 16  # the first bytes of its sha256, which are enough against forgery

# Limits for readers. Anything larger is rejected before it is read.
MAX_HEAD = 1 << 20
MAX_BLOB = 12 << 20
MAX_TABLE = 1 << 10  # bytes of a blob before its sections. 13 sections need about 300
MAX_SECTION = 1 << 30  # uncompressed bytes of a section, which is streamed
MAX_PLAN = 8 << 20
MAX_ENTRIES = 1 << 17  # sources, extents, items and steps of a plan, together
MAX_CONTROL = 8 << 20  # of one patch, which is in memory as a whole
MAX_OUTPUT = 8 << 30
MAX_LANES = 4
MAX_HELD = 1 << 16
MAX_HELD_BYTES = 8 << 20
MAX_DICTIONARY = 8 << 20
MAX_WINDOW_LOG = 22  # of a section that is compressed with zstd
MAX_WINDOWS = 32 << 20  # of all sections of a blob, together
MAX_CLUSTER = 8 << 20  # uncompressed bytes of a cluster


class Image(IntEnum):
    """The image that contains a source."""

    OLD_USR = 0
    NEW_USR = 1
    OLD_UKI = 2


class Packing(IntEnum):
    """The compression of a section."""

    NONE = 0
    LZMA = 1
    ZSTD = 2


# The zstd parameters that a frame can set, by their number in zstd.h, and their largest values:
# window, hash and chain log (at most 40 MiB of tables), search log, shortest match, target length,
# strategy, checksum. 0 is zstd's default. Levels and threads would need unlimited memory.
FRAME_PARAMETERS = {101: 23, 102: 22, 103: 22, 104: 12, 105: 7, 106: 4096, 107: 9, 201: 1}

# How extents of erofs are stored, by number.
ALGORITHMS: tuple[Algorithm, ...] = ("raw", "zstd", "lz4")


# --- The head -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class GroupEntry:
    """A group: a blob of ``size`` bytes gives ``length`` bytes of the output."""

    length: int
    size: int
    sha256: bytes


@dataclass(frozen=True)
class Built:
    """An output that consists of groups.

    ``windows`` are the hashes of its windows. An output without them is checked as a whole before
    it gets its final name.
    """

    size: int
    sha256: bytes
    groups: tuple[GroupEntry, ...]
    windows: tuple[bytes, ...] = ()


@dataclass(frozen=True)
class Verity:
    """The dm-verity hash tree of the usr output. Machines compute it themselves."""

    size: int
    sha256: bytes
    salt: bytes
    uuid: bytes


@dataclass(frozen=True)
class Head:
    """The head of a payload.

    ``encoder`` is the compressor that the machine needs, such as ``zstd 1.5.7``, or "". ``source``
    is the root hash of the old usr, or b"" for a full payload. ``scratch`` is the space needed on
    disk.
    """

    encoder: str
    source: bytes
    source_size: int
    usr: Built
    verity: Verity
    uki: Built
    scratch: int = 0

    @property
    def size(self) -> int:
        """The total size of the outputs."""
        return self.usr.size + self.verity.size + self.uki.size

    @property
    def body(self) -> int:
        """The total size of the blobs."""
        return sum(g.size for built in (self.usr, self.uki) for g in built.groups)


def dump_head(head: Head) -> bytes:
    """Return a head as bytes, including the magic number."""
    out = Writer()
    out.raw(MAGIC)
    out.number(0)  # features that a reader must know
    out.data(head.encoder.encode("ascii"))
    out.data(head.source)
    out.number(head.source_size, head.scratch)
    _dump_built(out, head.usr)
    out.number(head.verity.size)
    out.raw(head.verity.sha256)
    out.data(head.verity.salt)
    out.raw(head.verity.uuid)
    _dump_built(out, head.uki)
    return out.done()


def _dump_built(out: Writer, built: Built) -> None:
    out.number(built.size)
    out.raw(built.sha256)
    out.number(len(built.windows))
    out.raw(b"".join(built.windows))
    out.number(len(built.groups))
    for group in built.groups:
        out.number(group.length, group.size)
        out.raw(group.sha256)


def load_head(data: bytes) -> Head:
    """Parse a head whose hash has been checked. Raises :class:`PayloadError`."""
    if len(data) > MAX_HEAD:
        raise PayloadError(f"the head has {len(data)} bytes; at most {MAX_HEAD} are allowed")
    head, length = find_head(data)
    if length != len(data):
        raise PayloadError(f"the payload's head: {len(data) - length} bytes too many")
    return head


def find_head(data: bytes) -> tuple[Head, int]:
    """Parse the head at the start of ``data``, and return it with its size.

    This is for tools without signed metadata. Machines know the size, and check the hash first.
    """
    if not data.startswith(MAGIC[:-1]):
        raise PayloadError("this is not a payload")
    if not data.startswith(MAGIC):
        raise PayloadError("the payload has a format of another version; this program reads 1")
    read = Reader(data[len(MAGIC) :], "the payload's head")
    if read.number("the features", (1 << 63) - 1):
        raise PayloadError("the payload needs features that this program does not know")
    encoder = read.text("the encoder")
    source = read.data("the source", 32)
    if len(source) not in (0, 32):
        raise PayloadError("the payload's source is not a root hash")
    source_size = read.number("the size of the source", MAX_OUTPUT)
    scratch = read.number("the room on disk", MAX_OUTPUT)
    usr = _load_built(read, "usr", small=False)
    verity = Verity(
        read.number("the size of verity", MAX_OUTPUT),
        read.raw("the sha256 of verity", 32),
        read.data("the salt", 256),
        read.raw("the UUID of verity", 16),
    )
    uki = _load_built(read, "the boot image", small=True)
    head = Head(encoder, source, source_size, usr, verity, uki, scratch)
    return head, len(data) - read.left


def _load_built(read: Reader, name: str, *, small: bool) -> Built:
    size = read.number(f"the size of {name}", MAX_OUTPUT)
    digest = read.raw(f"the sha256 of {name}", 32)
    count = read.count(f"windows of {name}", WINDOW_HASH)
    # Slots are written window by window, so windows need hashes. Files are checked as a whole.
    if count != -(-size // WINDOW) and (count or not small):
        raise PayloadError(f"{name} of {size} bytes has {count} windows")
    windows = tuple(read.raw("a window's hash", WINDOW_HASH) for _ in range(count))
    groups = tuple(
        GroupEntry(
            read.number("the length of a group", MAX_OUTPUT),
            read.number("the size of a blob", MAX_BLOB),
            read.raw("the sha256 of a blob", 32),
        )
        for _ in range(read.count(f"groups of {name}", 34))
    )
    if sum(group.length for group in groups) != size:
        raise PayloadError(f"the groups of {name} do not make its {size} bytes")
    return Built(size, digest, groups, windows)


# --- A blob -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Section:
    """A part of a blob: ``stored`` bytes that decompress to ``plain`` bytes.

    For LZMA (raw LZMA2), ``lclppb`` has the same encoding as in the first byte of an .lzma file,
    and ``dictionary`` is the window's size in bytes.
    """

    packing: Packing
    stored: int
    plain: int
    lclppb: int = 0
    dictionary: int = 0

    @property
    def window(self) -> int:
        """The size of the decompression window."""
        if self.packing == Packing.ZSTD:
            return 1 << min(MAX_WINDOW_LOG, max(10, self.plain.bit_length()))
        return self.dictionary

    @property
    def lzma(self) -> dict[str, int]:
        """The filter of Python's lzma module for this section."""
        settings, lc = divmod(self.lclppb, 9)
        pb, lp = divmod(settings, 5)
        size = max(self.dictionary, 4096)
        return {"id": FILTER_LZMA2, "dict_size": size, "lc": lc, "lp": lp, "pb": pb}


@dataclass(frozen=True)
class Inner:
    """A zstd frame in a source: ``stored`` bytes at ``offset``, with ``plain`` bytes of content."""

    offset: int
    stored: int
    plain: int


@dataclass(frozen=True)
class Source:
    """The old bytes for a patch: the uncompressed content of all extents.

    With ``inner``, it is the content of a zstd frame in these bytes.
    """

    image: Image
    extents: tuple[Extent, ...]
    inner: Inner | None = None


@dataclass(frozen=True)
class Patch:
    """``size`` new bytes, from source number ``source`` and ``control`` bytes of instructions.

    Sources are counted from 1, and 0 means none. The patches of a lane read its three sections one
    after the other.
    """

    source: int
    size: int
    control: int


@dataclass(frozen=True)
class Frame:
    """A zstd frame of ``size`` bytes, made from the next ``plain`` bytes of another lane.

    ``parameters`` are (zstd parameter number, value) pairs in the order in which to set them.
    """

    lane: int
    plain: int
    size: int
    parameters: tuple[tuple[int, int], ...]


@dataclass(frozen=True)
class Copy:
    """``length`` bytes at ``offset`` of the old usr."""

    offset: int
    length: int


@dataclass(frozen=True)
class Plain:
    """The next ``length`` bytes of a lane."""

    lane: int
    length: int


@dataclass(frozen=True)
class Encode:
    """The next ``plain`` bytes of a lane, compressed to exactly ``stored`` bytes."""

    lane: int
    algorithm: Algorithm
    plain: int
    stored: int


@dataclass(frozen=True)
class Zero:
    """``length`` zero bytes."""

    length: int


@dataclass(frozen=True)
class Hold:
    """Hold back the next ``length`` bytes of a lane for a later step.

    Later steps use them once, as lane :data:`MAX_LANES` for the first bytes that were held back,
    the next number for the second, and so on. This is needed because a patch gives a whole file,
    but the file's tail is elsewhere in the image.
    """

    lane: int
    length: int


@dataclass(frozen=True)
class Drop:
    """Skip the next ``length`` bytes of a lane."""

    lane: int
    length: int


Item = Patch | Frame
Step = Copy | Plain | Encode | Zero | Hold | Drop


@dataclass(frozen=True)
class Plan:
    """The content of a group: patches that fill the lanes, and steps that write the output.

    ``level`` and ``cluster`` are mkfs.erofs's options: the compression level, and the size of the
    largest cluster in bytes. After the last step, every lane and section must be used up, and the
    output must have exactly the length of the group.
    """

    sources: tuple[Source, ...]
    lanes: tuple[tuple[Item, ...], ...]
    steps: tuple[Step, ...]
    level: int
    cluster: int


@dataclass(frozen=True)
class Blob:
    """The table of a blob: the sections of the plan, and of each lane (control, diff, extra)."""

    plan: Section
    lanes: tuple[tuple[Section, Section, Section], ...]
    content: int  # where the sections' bytes begin


def dump_blob(
    plan: tuple[Section, bytes], lanes: Sequence[Sequence[tuple[Section, bytes]]]
) -> bytes:
    """Join sections to a blob. Each lane has three."""
    out = Writer()
    out.number(len(lanes))
    sections = [plan, *(section for lane in lanes for section in lane)]
    for section, _ in sections:
        out.number(section.packing, section.stored, section.plain)
        if section.packing == Packing.LZMA:
            out.number(section.lclppb, section.dictionary)
    out.raw(b"".join(data for _, data in sections))
    return out.done()


def load_blob(start: bytes, size: int) -> Blob:
    """Parse the table of a blob of ``size`` bytes. Raises :class:`PayloadError`.

    ``start`` is the first :data:`MAX_TABLE` bytes of the blob, or all of it.
    """
    if size > MAX_BLOB:
        raise PayloadError(f"a blob has {size} bytes; at most {MAX_BLOB} are allowed")
    read = Reader(start[:MAX_TABLE], "a blob")
    count = read.number("the number of lanes", MAX_LANES)
    plan = _load_section(read, MAX_PLAN)
    lanes = tuple(
        (_load_section(read), _load_section(read), _load_section(read)) for _ in range(count)
    )
    sections = [plan, *(section for lane in lanes for section in lane)]
    content = min(len(start), MAX_TABLE) - read.left
    if content + sum(section.stored for section in sections) != size:
        raise PayloadError("a blob's sections do not match its size")
    if sum(section.window for section in sections) > MAX_WINDOWS:
        raise PayloadError("a blob needs too much memory")
    return Blob(plan, lanes, content)


def _load_section(read: Reader, most: int = MAX_SECTION) -> Section:
    packing = Packing(read.number("a packing", len(Packing) - 1))
    stored = read.number("the size of a section", MAX_BLOB)
    plain = read.number("the unpacked size of a section", most)
    if packing == Packing.LZMA:
        settings = read.number("the settings of LZMA", 224)
        dictionary = read.number("the dictionary of LZMA", MAX_DICTIONARY)
        if settings % 9 + settings // 9 % 5 > 4:
            raise PayloadError("a section has invalid LZMA settings")
        return Section(packing, stored, plain, settings, dictionary)
    if packing == Packing.NONE and stored != plain:
        raise PayloadError("an uncompressed section has two sizes")
    return Section(packing, stored, plain)


# Plans are written in columns: the first members of all structures, then the second ones, etc. This
# compresses better, because similar numbers are next to each other.
_COPY, _PLAIN, _ENCODE, _ZERO, _HOLD, _DROP = range(6)
# These steps have the same members, and share columns.
_MOVES: dict[int, type[Plain | Hold | Drop]] = {_PLAIN: Plain, _HOLD: Hold, _DROP: Drop}


def dump_plan(plan: Plan) -> bytes:
    """Return a plan as bytes."""
    out = Writer()
    out.number(plan.level, plan.cluster, len(plan.sources))
    for source in plan.sources:
        _dump_source(out, source)
    out.number(len(plan.lanes))
    for lane in plan.lanes:
        _dump_lane(out, lane)
    copies = [step for step in plan.steps if isinstance(step, Copy)]
    moves = [step for step in plan.steps if isinstance(step, Plain | Hold | Drop)]
    encodes = [step for step in plan.steps if isinstance(step, Encode)]
    out.number(len(plan.steps))
    out.number(*((Copy, Plain, Encode, Zero, Hold, Drop).index(type(s)) for s in plan.steps))
    ends = [0, *(copy.offset + copy.length for copy in copies)]
    out.signed_size(*(copy.offset - end for copy, end in zip(copies, ends, strict=False)))
    out.size(*(copy.length for copy in copies))
    out.number(*(move.lane for move in moves))
    out.size(*(move.length for move in moves))
    out.number(*(encode.lane for encode in encodes))
    out.number(*(ALGORITHMS.index(encode.algorithm) for encode in encodes))
    out.number(*(encode.plain for encode in encodes))
    out.number(*(encode.stored for encode in encodes))
    out.number(*(step.length for step in plan.steps if isinstance(step, Zero)))
    return out.done()


def _dump_source(out: Writer, source: Source) -> None:
    extents = source.extents
    out.number(source.image, len(extents))
    # Compressed clusters end at the end of a block, so their ends compress better.
    ends = [0, *(extent.physical + extent.stored for extent in extents)]
    out.signed_size(*(end - before for before, end in pairwise(ends)))
    out.size(*(extent.stored for extent in extents))
    out.number(*(ALGORITHMS.index(extent.algorithm) for extent in extents))
    out.number(*(extent.plain for extent in extents if extent.algorithm != "raw"))
    out.number(source.inner is not None)
    if source.inner is not None:
        out.number(source.inner.offset, source.inner.stored, source.inner.plain)


def _dump_lane(out: Writer, lane: Sequence[Item]) -> None:
    out.number(len(lane))
    for item in lane:
        if isinstance(item, Patch):
            out.number(0, item.source, item.size, item.control)
        else:
            out.number(1, item.lane, item.plain, item.size, len(item.parameters))
            for key, value in item.parameters:
                out.number(key)
                out.signed(value)


def load_plan(data: bytes) -> Plan:
    """Parse a plan. Raises :class:`PayloadError`."""
    read = Reader(data, "a plan", MAX_ENTRIES)
    level = read.number("a level", 22)
    cluster = read.number("the size of clusters", MAX_CLUSTER)
    sources = tuple(_load_source(read) for _ in range(read.count("sources", 3)))
    lane_count = read.number("the number of lanes", MAX_LANES)
    lanes = tuple(
        tuple(
            _load_item(read, lane, lane_count, len(sources)) for _ in range(read.count("items", 4))
        )
        for lane in range(lane_count)
    )
    steps = _load_steps(read, lane_count)
    read.end()
    # Limit the work, even for bytes that are not used.
    if sum(item.size for items in lanes for item in items) > MAX_OUTPUT:
        raise PayloadError(f"the lanes of a plan make more than {MAX_OUTPUT} bytes")
    if written(steps) > MAX_OUTPUT:
        raise PayloadError(f"a plan makes more than {MAX_OUTPUT} bytes")
    return Plan(sources, lanes, steps, level, cluster)


def _load_source(read: Reader) -> Source:
    image = Image(read.number("an image", len(Image) - 1))
    count = read.count("extents", 3)
    gaps = [read.signed_size("an offset", MAX_OUTPUT) for _ in range(count)]
    stored = [read.size("a stored size", MAX_OUTPUT) for _ in range(count)]
    algorithms = [_algorithm(read) for _ in range(count)]
    end = logical = 0
    extents = []
    for gap, size, algorithm in zip(gaps, stored, algorithms, strict=True):
        end += gap
        if end < size:
            raise PayloadError("a source begins before its image")
        if end > MAX_OUTPUT:
            raise PayloadError("a source ends beyond the largest image")
        plain = size
        if algorithm != "raw":
            plain = read.number("a plain size", MAX_CLUSTER)
            if size > MAX_CLUSTER:
                raise PayloadError(f"a cluster has {size} bytes")
        extents.append(Extent(logical, plain, end - size, size, algorithm))
        logical += plain
    inner = None
    if read.number("the kind of a source", 1):
        inner = Inner(
            read.number("the offset of a frame", MAX_OUTPUT),
            read.number("the size of a frame", MAX_OUTPUT),
            read.number("the plain size of a frame", MAX_SECTION),
        )
    return Source(image, tuple(extents), inner)


def _load_item(read: Reader, lane: int, lanes: int, sources: int) -> Item:
    if read.number("the kind of an item", 1) == 0:
        number = read.number("a source", 1 << 20)
        if number > sources:
            raise PayloadError(f"a patch names source {number} of {sources}")
        return Patch(
            number,
            read.number("the size of a patch", MAX_SECTION),
            read.number("the control bytes of a patch", MAX_CONTROL),
        )
    inner = read.number("a lane", MAX_LANES)
    if not lane < inner < lanes:
        # Lanes can only use later ones, so that there are no cycles.
        raise PayloadError(f"lane {lane} uses lane {inner} of {lanes}")
    plain = read.number("the plain size of a frame", MAX_SECTION)
    stored = read.number("the size of a frame", MAX_SECTION)
    parameters = tuple(
        (read.number("a parameter", 10000), read.signed("a value", (1 << 31) - 1))
        for _ in range(read.count("parameters", 2, 32))
    )
    for key, value in parameters:
        if not 0 <= value <= FRAME_PARAMETERS.get(key, -1):
            raise PayloadError(f"a frame's parameter {key} cannot be {value}")
    return Frame(inner, plain, stored, parameters)


def _load_steps(read: Reader, lanes: int) -> tuple[Step, ...]:
    kinds = [read.number("the kind of a step", _DROP) for _ in range(read.count("steps", 2))]
    gaps = [read.signed_size("an offset", MAX_OUTPUT) for _ in range(kinds.count(_COPY))]
    copies = []
    end = 0
    for gap in gaps:
        copy = Copy(end + gap, read.size("a length", MAX_OUTPUT))
        end = copy.offset + copy.length
        if copy.offset < 0:
            raise PayloadError("a copy begins before its image")
        if end > MAX_OUTPUT:
            raise PayloadError("a copy ends beyond the largest image")
        copies.append(copy)
    moving = [_MOVES[kind] for kind in kinds if kind in _MOVES]
    sources = [read.number("a lane", MAX_LANES + MAX_HELD) for _ in moving]
    moves: list[Step] = [
        move(lane, read.size("a length", MAX_SECTION))
        for move, lane in zip(moving, sources, strict=True)
    ]
    encodes = range(kinds.count(_ENCODE))
    sources = [read.number("a lane", MAX_LANES + MAX_HELD) for _ in encodes]
    algorithms = [_algorithm(read) for _ in encodes]
    plain = [read.number("a plain size", MAX_CLUSTER) for _ in encodes]
    stored = [read.number("a stored size", MAX_CLUSTER) for _ in encodes]
    zeros = [Zero(read.number("a length", MAX_OUTPUT)) for _ in range(kinds.count(_ZERO))]
    by_kind: dict[int, Iterator[Step]] = {
        _COPY: iter(copies),
        _ENCODE: map(Encode, sources, algorithms, plain, stored),
        _ZERO: iter(zeros),
        **dict.fromkeys(_MOVES, iter(moves)),
    }
    steps = tuple(next(by_kind[kind]) for kind in kinds)
    _check_lanes(steps, lanes)
    return steps


def written(steps: Iterable[Step]) -> int:
    """Return how many bytes of output the steps write."""
    return sum(
        step.stored if isinstance(step, Encode) else step.length
        for step in steps
        if not isinstance(step, Hold | Drop)
    )


def _check_lanes(steps: Sequence[Step], lanes: int) -> None:
    """Raise unless each step uses an existing lane, or bytes that were held back before."""
    held: set[int] = set()
    count = total = 0
    for step in steps:
        if isinstance(step, Copy | Zero):
            continue
        if step.lane in held:
            held.remove(step.lane)
        elif step.lane >= lanes:
            raise PayloadError(f"a step uses lane {step.lane} of {lanes}")
        if isinstance(step, Hold):
            held.add(MAX_LANES + count)
            count += 1
            total += step.length
            if total > MAX_HELD_BYTES:
                raise PayloadError("a plan holds back too many bytes")
    if held:
        raise PayloadError("bytes that were held back are not used")


def _algorithm(read: Reader) -> Algorithm:
    return ALGORITHMS[read.number("an algorithm", len(ALGORITHMS) - 1)]
