"""Find out what takes up the space in a payload: by package, by file and by kind of data.

Files are compressed together. The size of a single file is estimated from its part of each stream
(control, diff, new bytes) before compression. The estimates add up to the size of the payload.
"""

from __future__ import annotations

import contextlib
import json
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from proa.factory.image import inventory
from proa.factory.payload import file as payload_file
from proa.factory.payload import treemap
from proa.factory.payload.compare import Usr
from proa.factory.payload.file import PayloadFile
from proa.wire import manifest
from proa.wire.payload import patch
from proa.wire.payload.bytecode import PayloadError
from proa.wire.payload.codec import Codec
from proa.wire.payload.format import (
    MAX_LANES,
    Copy,
    Drop,
    Encode,
    Frame,
    Hold,
    Image,
    Item,
    Patch,
    Plain,
    Plan,
    Section,
    Source,
    Zero,
)
from proa.wire.payload.unpack import read_plan

FILES, META = 0, 1  # lanes

# Kinds of data.
PROGRAM = "program patch"
PATCH = "patch"
NEW = "new content"
INSIDE = "patch inside a compressed file"
METADATA = "file system metadata"
PLAN = "plan"

HEAD = "(head and tables)"
BOOT = "(boot image)"
UNKNOWN = "(unknown file)"


@dataclass(frozen=True)
class Share:
    """The part of a file: ``packed`` bytes of the payload give ``made`` bytes of the file."""

    file: str
    package: str
    kind: str
    made: int
    packed: float


@dataclass(frozen=True)
class Report:
    """The parts of a payload. ``copied`` bytes of the new image are copied from the old one."""

    size: int
    copied: int
    shares: tuple[Share, ...]

    def by(self, key: Callable[[Share], str]) -> list[tuple[str, int]]:
        """Return the total size for each value of ``key``, largest first."""
        exact: defaultdict[str, float] = defaultdict(float)
        for share in self.shares:
            exact[key(share)] += share.packed
        totals = [(name, round(packed)) for name, packed in exact.items()]
        return sorted(totals, key=lambda pair: -pair[1])


def explain(
    payload: PayloadFile, codec: Codec, new: Usr | None, owner: Callable[[str], str]
) -> Report:
    """Report what takes up the space in a payload.

    ``new`` is the new image, which has the names of the files. ``owner`` returns the package of a
    path below /usr. Raises :class:`UserError` if the payload is damaged.
    """
    names = _Names(new)
    parts: list[Share] = [Share(HEAD, HEAD, PLAN, 0, payload.head_length)]
    copied = 0
    offset = 0
    for output, group, data in payload_file.blobs(payload):
        try:
            blob, plan, controls = read_plan(data, codec)
            places = _places(plan, offset) if output == manifest.USR else {}
            label = _labels(plan, places, names, output)
            items = list(_items(plan, blob.lanes, controls, label))
        except PayloadError as error:
            raise payload_file.payload_error(payload.path, str(error)) from None
        copied += sum(step.length for step in plan.steps if isinstance(step, Copy))
        parts += items
        parts.append(Share(HEAD, HEAD, PLAN, 0, blob.content + blob.plan.stored))
        offset += group.length
    shares = [replace(s, package=s.package or owner(s.file)) for s in _joined(parts)]
    shares.sort(key=lambda share: (-share.packed, share.file, share.kind))
    return Report(payload.size, copied, tuple(shares))


def _joined(shares: Sequence[Share]) -> Iterator[Share]:
    """Add up the shares with the same file and kind."""
    joined: dict[tuple[str, str], Share] = {}
    for share in shares:
        key = share.file, share.kind
        if before := joined.get(key):
            share = replace(
                share, made=before.made + share.made, packed=before.packed + share.packed
            )
        joined[key] = share
    yield from joined.values()


class _Names:
    """The files of the new image, found by offset."""

    def __init__(self, new: Usr | None) -> None:
        regions = [r for r in new.regions() if r.file is not None] if new else []
        self._starts = [region.start for region in regions]
        self._ends = [region.end for region in regions]
        self._files = [region.file.paths[0] for region in regions if region.file]
        self._by_place = (
            {f.extents[0].physical: f.paths[0] for f in new.files if f.extents} if new else {}
        )

    def at(self, offset: int | None) -> str:
        if offset is None:
            return UNKNOWN
        index = bisect_right(self._starts, offset) - 1
        inside = index >= 0 and offset < self._ends[index]
        return self._files[index] if inside else UNKNOWN

    def of(self, source: Source) -> str:
        """Return the file of the new image that is used as a source."""
        first = source.extents[0].physical if source.extents else -1
        return self._by_place.get(first, UNKNOWN)


def _places(plan: Plan, offset: int) -> Mapping[int, list[tuple[int, int]]]:
    """Return pairs of (offset in the lane, offset in the output) for each lane."""
    taken = [0] * MAX_LANES
    held: list[tuple[int, int]] = []
    places: dict[int, list[tuple[int, int]]] = {}
    for step in plan.steps:
        match step:
            case Copy(_, length) | Zero(length):
                offset += length
            case Hold(lane, length):
                held.append((lane, taken[lane]))
                taken[lane] += length
            case Drop(lane, length):
                taken[lane] += length
            case Plain(lane, length) | Encode(lane, _, length, _):
                if lane >= MAX_LANES:
                    lane, at = held[lane - MAX_LANES]
                else:
                    at = taken[lane]
                    taken[lane] += length
                places.setdefault(lane, []).append((at, offset))
                offset += step.stored if isinstance(step, Encode) else length
    return places


Label = Callable[[int, int, Item], str]


def _labels(
    plan: Plan,
    places: Mapping[int, list[tuple[int, int]]],
    names: _Names,
    output: str,
) -> Label:
    """Return a function for the name of the file at an offset of a lane."""
    # For lanes with the content of frames: the position of each frame in its outer lane.
    inside: dict[int, list[tuple[int, int, Frame]]] = {}
    for lane, items in enumerate(plan.lanes):
        at = 0
        for item in items:
            if isinstance(item, Frame):
                inside.setdefault(item.lane, []).append((lane, at, item))
            at += item.size

    def label(lane: int, at: int, item: Item) -> str:
        if output == manifest.UKI:
            if lane in inside:
                return f"{BOOT[:-1]}: initrd)"
            number = item.source if isinstance(item, Patch) else 0
            if number and plan.sources[number - 1].image == Image.NEW_USR:
                return f"{BOOT[:-1]}: {names.of(plan.sources[number - 1])})"
            return BOOT
        if lane == META:
            return f"({METADATA})"
        if lane in inside:
            begin = 0
            for outer, place, frame in inside[lane]:
                begin += frame.plain
                if at < begin:
                    return label(outer, place, frame)
        end = at + item.size
        return names.at(next((o for start, o in places.get(lane, []) if at <= start < end), None))

    return label


def _items(
    plan: Plan,
    sections: Sequence[tuple[Section, Section, Section]],
    controls: Sequence[bytes],
    label: Label,
) -> Iterator[Share]:
    """Yield the share of each item. The shares of a section add up to its size."""
    for lane, (items, streams, control) in enumerate(
        zip(plan.lanes, sections, controls, strict=True)
    ):
        at = read = 0
        used: list[tuple[str, str, int, tuple[int, int, int]]] = []
        for item in items:
            if isinstance(item, Patch):
                kind, diff, extra = _kind(control[read : read + item.control], item, plan, lane)
                used.append((label(lane, at, item), kind, item.size, (item.control, diff, extra)))
                read += item.control
            at += item.size
        totals = [sum(sizes[i] for *_, sizes in used) for i in range(3)]
        for name, kind, made, sizes in used:
            rules, difference, fresh = (
                stream.stored * size / total if total else 0.0
                for stream, size, total in zip(streams, sizes, totals, strict=True)
            )
            package = BOOT if name.startswith(BOOT[:-1]) else name if name[0] == "(" else ""
            if kind == METADATA:
                yield Share(name, package, kind, made, rules + difference + fresh)
                continue
            # Show corrections of old bytes and new bytes separately.
            if sizes[2]:
                yield Share(name, package, NEW, sizes[2], fresh)
            yield Share(name, package, kind, made - sizes[2], rules + difference)


def _kind(control: bytes, item: Patch, plan: Plan, lane: int) -> tuple[str, int, int]:
    """Return the kind of a patch, its bytes of diff and its bytes of new content."""
    parsed = patch.read_control(control, item.size)
    diff = sum(parsed.runs.next() for _ in range(parsed.run_count))
    extra = sum(parsed.copies.extra)
    source = plan.sources[item.source - 1] if item.source else None
    if lane == META:
        return METADATA, diff, extra
    if source is not None and source.inner is not None:
        return INSIDE, diff, extra
    return PROGRAM if parsed.kind == patch.ELF else PATCH, diff, extra


# --- Packages -------------------------------------------------------------------------------------


def owners(release: Path | None) -> Callable[[str], str]:
    """Return a function for the package of a path below /usr, from the release's ``files.json``.

    Without this file, the function returns the first two directories of the path.
    """
    packages = None
    if release is not None:
        with contextlib.suppress(OSError, ValueError):
            packages = json.loads((release / inventory.FILES).read_bytes())
    if not isinstance(packages, dict):
        return lambda path: "/".join(path.split("/")[:-1][:2]) or "."
    by_path = {path: package for package, paths in packages.items() for path in paths}
    return lambda path: by_path.get(path, "(made at build)")


# --- The picture ----------------------------------------------------------------------------------

_COLOURS = {
    PROGRAM: "#2f6db3",
    PATCH: "#3c9a8f",
    INSIDE: "#7a5fb5",
    NEW: "#c8553d",
    METADATA: "#8a8f98",
    PLAN: "#5c6470",
}


def picture(payload: PayloadFile, report: Report, title: str) -> str:
    """Return the report as an SVG tree map of packages and files, coloured by kind."""
    packages: dict[str, list[treemap.Leaf]] = {}
    for share in report.shares:
        tip = (
            f"{share.file}\n{share.kind}, makes {share.made:,} bytes\n{round(share.packed):,} bytes"
        )
        leaf = treemap.Leaf(share.file, share.packed, share.kind, tip)
        packages.setdefault(share.package, []).append(leaf)
    branches = [treemap.Branch(name, leaves) for name, leaves in packages.items()]
    kinds = dict(report.by(lambda share: share.kind))
    legend = {kind: f"{kind} {100 * kinds.get(kind, 0) / report.size:.0f} %" for kind in _COLOURS}
    subtitle = (
        f"{report.size:,} bytes make {payload.head.size:,}; "
        f"{report.copied:,} of them are copied from the old release"
    )
    if not payload.source:
        subtitle = f"{report.size:,} bytes make {payload.head.size:,}"
    return treemap.draw(title, subtitle, branches, _COLOURS, legend)
