"""Make the patch of one file: the encoder of :mod:`proa.wire.payload.patch`.

bsdiff finds the parts that two files have in common. In programs, many
bytes differ only because code has moved and addresses have changed. bsdiff therefore compares
*shadows* of the files, in which each reference is replaced by a label of its target. In a first
pass, the label is a hash of the bytes at the target. In a second pass, it is the target's address
in the new file, as predicted by the first pass.
"""

from __future__ import annotations

import dataclasses
import io
import itertools
import operator
import struct
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from proa.factory.payload import bsdiff
from proa.wire.payload import patch as wire
from proa.wire.payload.bytecode import Writer

Bytes = NDArray[np.uint8]
Ints = NDArray[np.int64]

# Differences this close belong to one run: the zeros between them cost less than a new run.
JOIN = 1

# Copies with fewer equal bytes cost more than they save.
FLOOR = 12

# With more copies than this, for example after a change of the compiler, each copy costs more, also
# in the machine's memory. Then copies need more equal bytes.
MANY = 100_000
HIGH_FLOOR = 24


class Patch(NamedTuple):
    """The patch of one file: the streams that the decoder reads."""

    control: bytes
    diff: bytes
    extra: bytes


# (Old number, end, new - old) of references that have changed in all files.
Steps = Sequence[tuple[int, int, int]]


def make(old: bytes, new: bytes, *, kernel: Steps | None = None) -> Patch:
    """Return the patch from ``old`` to ``new``, and verify it.

    ``kernel`` is the result of :func:`learn` for all modules of the two kernels.
    """
    try:
        patch = _make_elf(old, new, kernel)
    except (wire.PatchError, OverflowError, struct.error):
        # Not a valid ELF file.
        return from_copies(old, new, match(old, new))
    return _verified(patch, old, new)


def make_from_part(old: bytes, start: int, new: bytes) -> Patch:
    """Return a patch from ``old`` that only uses the bytes from ``start`` on."""
    copies = match(old[start:], new)
    places = [at + start for at in copies.old]
    return from_copies(old, new, wire.Copies(copies.length, places, copies.new, copies.extra))


def cut(copies: wire.Copies, start: int, end: int) -> wire.Copies:
    """Return the copies for the bytes from ``start`` to ``end`` of the new file."""
    length = [0]
    place = [0]
    to = [0]
    extra = [0]
    for count, at, position, more in copies:
        low = max(position, start)
        high = min(position + count, end)
        if low < high:
            length.append(high - low)
            place.append(at + low - position)
            to.append(low - start)
            extra.append(0)
        extra[-1] += max(min(position + count + more, end) - max(position + count, start), 0)
    return wire.Copies(length, place, to, extra)


def from_copies(old: bytes, new: bytes, copies: wire.Copies, *, shortest_run: int = 1) -> Patch:
    """Return the patch with the given copies, and verify it.

    Zeros fill up runs of differences to ``shortest_run`` bytes.
    """
    predicted = b"".join(old[start : start + length] for length, start, _, _ in copies)
    return _verified(_encode(wire.PLAIN, b"", copies, old, new, predicted, shortest_run), old, new)


def _verified(patch: Patch, old: bytes, new: bytes) -> Patch:
    if apply(patch, old, len(new)) != bytes(new):
        raise AssertionError("a patch does not give the new file")
    return patch


def apply(patch: Patch, old: bytes, new_size: int) -> bytes:
    """Apply a patch and return the new file."""
    diff = io.BytesIO(patch.diff).read
    extra = io.BytesIO(patch.extra).read
    return b"".join(wire.apply(patch.control, diff, extra, reader(old), new_size))


def reader(data: bytes) -> wire.Reader:
    """Return the function with which the decoder reads ``data``."""
    return lambda offset, size: data[offset : offset + size]


# --- copies ---------------------------------------------------------------------------------------


def match(old: bytes, new: bytes) -> wire.Copies:
    """Return bsdiff's copies of two byte strings."""
    if not old or not new:
        return wire.Copies([0], [0], [0], [len(new)])
    if old == new:
        return wire.Copies([len(new)], [0], [0], [0])
    copies = list(bsdiff.matches(old, new))
    floor = HIGH_FLOOR if len(copies) > MANY else FLOOR
    return _prune(copies, old, new, floor)


def _prune(
    copies: Iterable[tuple[int, int, int, int]], old: bytes, new: bytes, floor: int
) -> wire.Copies:
    """Drop copies with fewer than ``floor`` equal bytes.

    New bytes are cheaper, and short copies are often coincidences, which damage the address map.
    """
    old_bytes = np.frombuffer(old, np.uint8)
    new_bytes = np.frombuffer(new, np.uint8)
    length = [0]
    place = [0]
    to = [0]
    extra = [0]
    for count, start, position, more in copies:
        if count >= floor and (
            count >= 4 * floor
            or np.count_nonzero(
                old_bytes[start : start + count] == new_bytes[position : position + count]
            )
            >= floor
        ):
            length.append(count)
            place.append(start)
            to.append(position)
            extra.append(more)
        else:
            extra[-1] += count + more
    return wire.Copies(length, place, to, extra)


def _make_elf(old: bytes, new: bytes, kernel: Steps | None) -> Patch:
    old_btf = _module_btf(old)
    new_btf = _module_btf(new)
    if old_btf is None or new_btf is None:
        old_btf = new_btf = None
    elif kernel is None:
        kernel = learn([(old, new)])
    strings = old_btf.kernel_strings if old_btf else None
    old_layout = wire.read_layout(reader(old), len(old), strings)
    new_layout = wire.read_layout(
        reader(new), len(new), new_btf.kernel_strings if new_btf else None
    )
    old_fields = _fields(old, old_layout)
    new_fields = _fields(new, new_layout)

    def mapped(copies: wire.Copies) -> tuple[wire.AddressMap, Steps]:
        more = _steps(copies, kernel, old_btf, new_btf)
        steps = wire.address_steps(copies, old_layout.segments, new_layout.segments, more)
        return wire.AddressMap(steps), more

    copies = match(
        _content_labels(old, old_layout, old_fields, old_btf),
        _content_labels(new, new_layout, new_fields, new_btf),
    )
    addresses, _ = mapped(copies)
    copies = match(
        _address_labels(old, old_layout, old_fields, addresses),
        _address_labels(new, new_layout, new_fields, None),
    )
    addresses, more = mapped(copies)
    predicted = _predict(copies, old, old_layout, new_layout, addresses)
    header = _elf_header(new_layout, strings, more)
    return _encode(wire.ELF, header, copies, old, new, predicted)


def _predict(
    copies: wire.Copies,
    old: bytes,
    layout: wire.Layout,
    new_layout: wire.Layout,
    addresses: wire.AddressMap,
) -> bytes:
    """Return the decoder's predictions for all copies."""
    out = []
    for length, start, to, _ in copies:
        for done in range(0, length, wire.PIECE):
            at = start + done
            place = to + done
            piece = old[at : at + min(wire.PIECE, length - done)]
            shift = place + new_layout.segments.bias(place) - at - layout.segments.bias(at)
            out.append(bytes(wire.predict(layout, addresses, at, piece, shift)))
    return b"".join(out)


# --- BTF ------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _ModuleBtf:
    """The BTF of a kernel module, at ``offset`` of its file.

    Types up to ``kernel_types`` and strings below ``kernel_strings`` belong to the kernel.
    """

    offset: int
    data: bytes
    btf: wire.Btf
    kernel_types: int
    kernel_strings: int


def _module_btf(file: bytes) -> _ModuleBtf | None:
    """Return the BTF of a kernel module, or None if the file has none."""
    sections = wire.read_layout(reader(file), len(file)).sections
    section = next((s for s in sections if s.name == b".BTF"), None)
    if section is None or section.size > wire.MAX_BTF:
        return None
    data = file[section.offset : section.end]
    btf = wire.read_btf(data)
    fields = np.array(btf.fields, np.int64)
    if not len(fields):
        return None
    values = _words(data, fields)
    is_type = np.frombuffer(btf.is_type, np.uint8) == 1
    # The last string is the name of something, so it has the highest offset in use.
    last = data.rfind(b"\0", btf.strings, btf.strings + btf.strings_size - 1) + 1 - btf.strings
    kernel_strings = int(values[~is_type].max()) - max(last, 0)
    # A function (kind 12) comes after its prototype (kind 13), and contains the prototype's number.
    kinds = np.frombuffer(btf.kinds, np.uint8)
    records = np.array(btf.records, np.int64)
    functions = np.flatnonzero((kinds[1:] == 12) & (kinds[:-1] == 13)) + 1
    if kernel_strings == 0:
        return _ModuleBtf(section.offset, data, btf, 0, 0)
    if not len(functions) or kernel_strings < 0:
        return None
    firsts = _words(data, records[functions] + 8) - functions
    votes, counts = np.unique(firsts, return_counts=True)
    kernel_types = int(votes[np.argmax(counts)])
    if kernel_types <= 0:
        return None
    return _ModuleBtf(section.offset, data, btf, kernel_types, kernel_strings)


def _words(data: bytes, at: Ints) -> Ints:
    """Return the 32-bit little-endian words at the given offsets."""
    raw = np.frombuffer(data, np.uint8).astype(np.int64)
    return raw[at] | raw[at + 1] << 8 | raw[at + 2] << 16 | raw[at + 3] << 24


def learn(pairs: Iterable[tuple[bytes, bytes]]) -> Steps:
    """Find how the numbers of the kernel's types and strings have changed in the BTF of modules.

    ``pairs`` are old and new versions of modules. Other files are ignored. The numbers are counted
    from :data:`proa.wire.payload.patch.BTF_TYPES` and :data:`~proa.wire.payload.patch.BTF_STRINGS`.

    The patch of each module contains all steps. They cost nothing, because modules are compressed
    together.
    """
    votes: dict[int, Counter[int]] = defaultdict(Counter)
    for old, new in pairs:
        try:
            old_btf, new_btf = _module_btf(old), _module_btf(new)
        except wire.PatchError:
            continue
        if old_btf and new_btf and old_btf.kernel_strings and new_btf.kernel_strings:
            _vote(old_btf, new_btf, votes)
    changes = ((number, votes[number].most_common(1)[0][0]) for number in sorted(votes))
    return tuple(_joined(changes))


def _joined(changes: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int, int]]:
    """Join (old number, new - old) pairs with the same change to (old number, end, new - old)."""
    for delta, pairs in itertools.groupby(changes, key=lambda change: change[1]):
        numbers = [number for number, _ in pairs]
        yield numbers[0], numbers[-1] + 1, delta


def _vote(old: _ModuleBtf, new: _ModuleBtf, votes: dict[int, Counter[int]]) -> None:
    """Count which new number each old number of the kernel has become in a module."""
    sides = []
    for side in (old, new):
        region = wire.btf_region(side.data, 0, 0, side.kernel_strings)
        layout = wire.Layout(wire.Segments((), 0), [region])
        fields = _fields(side.data, layout)
        alone = dataclasses.replace(side, offset=0)
        sides.append((fields, _content_labels(side.data, layout, fields, alone)))
    (old_fields, old_shadow), (new_fields, new_shadow) = sides
    copies = match(old_shadow, new_shadow)
    new_at = _new_offsets(copies, len(old.data))[old_fields.at]
    index = np.minimum(np.searchsorted(new_fields.at, new_at), len(new_fields.at) - 1)
    target = old_fields.target
    new_target = new_fields.target[index]
    valid = (new_fields.at[index] == new_at) & (target >= wire.BTF_TYPES)
    valid &= (target >= wire.BTF_STRINGS) == (new_target >= wire.BTF_STRINGS)
    valid &= (new_target >= wire.BTF_TYPES) & (target < wire.BTF_STRINGS + old.kernel_strings)
    # Ignore the types of the module itself.
    for side, number in ((old, target), (new, new_target)):
        own = (number > wire.BTF_TYPES + side.kernel_types) & (number < wire.BTF_STRINGS)
        valid &= ~own
    for number, now in zip(target[valid].tolist(), new_target[valid].tolist(), strict=True):
        votes[number][now - number] += 1


def _new_offsets(copies: wire.Copies, size: int) -> Ints:
    """Return the new offset of each byte of the old file, or -1."""
    new_offsets = np.full(size, -1, np.int64)
    for length, start, to, _ in copies:
        new_offsets[start : start + length] = np.arange(to, to + length)
    return new_offsets


def _steps(
    copies: wire.Copies, kernel: Steps | None, old: _ModuleBtf | None, new: _ModuleBtf | None
) -> list[tuple[int, int, int]]:
    """Return the steps of the address map that do not follow from the copies."""
    if old is None or new is None or kernel is None:
        return []
    records = np.array(old.btf.records, np.int64)
    positions = np.full(len(records), -1, np.int64)
    starts = records + old.offset
    for length, start, to, _ in copies:
        low, high = np.searchsorted(starts, (start, start + length))
        positions[low:high] = starts[low:high] - start + to
    new_numbers = {at + new.offset: number for number, at in enumerate(new.btf.records)}
    own = []
    for number, place in enumerate(positions.tolist()):
        now = new_numbers.get(place)
        if now is not None and old.btf.kinds[number] == new.btf.kinds[now]:
            delta = now + new.kernel_types - number - old.kernel_types
            own.append((wire.BTF_TYPES + old.kernel_types + 1 + number, delta))
    strings = new.offset + new.btf.strings - old.offset - old.btf.strings
    strings -= new.kernel_strings - old.kernel_strings
    return sorted([*kernel, *_joined(own), (wire.BTF_OWN, wire.BTF_OWN + 1, strings)])


# --- shadows --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _Fields:
    """The references of a file: offset, form and target address of each."""

    at: Ints
    form: Ints
    target: Ints


def _fields(data: bytes, layout: wire.Layout) -> _Fields:
    # A list of tuples would need a gigabyte for a large program.
    numbers = (number for reference in layout.references(0, data) for number in reference[:3])
    references = np.fromiter(numbers, np.int64).reshape(-1, 3)
    return _Fields(references[:, 0], references[:, 1], references[:, 2])


def _write(shadow: Bytes, fields: _Fields, labels: Ints) -> None:
    for form, width in enumerate(wire.WIDTHS):
        mask = fields.form == form
        at = fields.at[mask]
        value = labels[mask].astype(np.uint64)
        for byte in range(width):
            shadow[at + byte] = (
                (value >> np.uint64(8 * byte)).astype(np.uint8) if byte < 4 else np.uint8(0)
            )


def _content_labels(
    data: bytes, layout: wire.Layout, fields: _Fields, btf: _ModuleBtf | None
) -> bytes:
    """Return the shadow with hashes of the bytes around each target as labels."""
    shadow = np.frombuffer(data, np.uint8).copy()
    zero = np.zeros(len(fields.at), np.int64)
    _write(shadow, fields, zero)
    blank = np.concatenate([np.zeros(16, np.uint8), shadow, np.zeros(32, np.uint8)])
    offsets = _offsets(fields.target, layout.segments, len(data))
    # Symbols and section headers are identified by their name, which is the first field.
    is_word = fields.form == wire.WORD
    names = offsets[is_word]
    indirect = np.isin(fields.form, (wire.INDEX, wire.SECTION)) & (offsets >= 0)
    if btf is not None:
        number = fields.target - wire.BTF_TYPES - btf.kernel_types - 1
        own = (number >= 0) & (number < len(btf.btf.records))
        records = np.array(btf.btf.records, np.int64) + btf.offset
        offsets[own] = records[number[own]]
        indirect |= own
    target_names = np.where(indirect, _look_up(offsets, fields.at[is_word], names), -1)
    offsets = np.where(target_names >= 0, target_names, offsets)
    hashes = np.zeros(len(offsets), np.uint64)
    for byte in range(-8, 12):
        hashes = hashes * np.uint64(0x9E3779B97F4A7C15) + blank[offsets + 16 + byte] + np.uint64(1)
    del blank  # for a large program, this is the peak of the memory
    labels = np.where(offsets >= 0, hashes >> np.uint64(32), np.uint64(0)).astype(np.int64)
    if layout.segments.loads:
        labels = _relocated_labels(fields, labels)
    _write(shadow, fields, labels)
    _write_words(shadow, layout, fields, labels)
    return shadow.tobytes()


def _look_up(queries: Ints, keys: Ints, values: Ints) -> Ints:
    """Return the last value of each wanted key, or -1."""
    if not len(keys):
        return np.full(len(queries), -1, np.int64)
    order = np.argsort(keys, kind="stable")
    positions = order[np.searchsorted(keys[order], queries, side="right") - 1]
    return np.where(keys[positions] == queries, values[positions], -1)


def _relocations(fields: _Fields) -> tuple[Ints, Ints]:
    """Return the indices of the fields with the place and the value of each relocation.

    A record has the place at 0 and a symbol's number at 12 or an address at 16. If it has both, the
    address is more precise.
    """
    places = np.flatnonzero(fields.form == wire.QUAD)
    known = fields.at[places]
    relocations: dict[int, int] = {}
    for form, distance in ((wire.INDEX, 12), (wire.QUAD, 16)):
        values = np.flatnonzero(fields.form == form)
        index = np.minimum(np.searchsorted(known, fields.at[values] - distance), len(known) - 1)
        if len(known):
            hit = known[index] == fields.at[values] - distance
            relocations.update(zip(places[index[hit]].tolist(), values[hit].tolist(), strict=True))
    return np.array(list(relocations), np.int64), np.array(list(relocations.values()), np.int64)


def _relocated_labels(fields: _Fields, labels: Ints) -> Ints:
    """Replace the labels of references to relocated words by the label of the word's target.

    This identifies entries of the PLT and GOT by their symbol.
    """
    place, value = _relocations(fields)
    if not len(place):
        return labels
    order = np.argsort(fields.target[place], kind="stable")
    word = fields.target[place][order]
    meant = labels[value][order]
    positions = np.minimum(np.searchsorted(word, fields.target), len(word) - 1)
    return np.where(word[positions] == fields.target, meant[positions] ^ 0x5BD1E995, labels)


def _write_words(shadow: Bytes, layout: wire.Layout, fields: _Fields, labels: Ints) -> None:
    """Write the label of its value to each relocated place, which is empty in the file."""
    place, value = _relocations(fields)
    if len(place):
        at = _offsets(fields.target[place], layout.segments, len(shadow) - 4)
        meant = labels[value][at >= 0]
        at = at[at >= 0]
        for byte in range(4):
            shadow[at + byte] = (meant >> (8 * byte)).astype(np.uint8)


def _offsets(addresses: Ints, segments: wire.Segments, size: int) -> Ints:
    """Return the file offsets of addresses, or -1 for addresses that are not in the file."""
    offsets = addresses - segments.unloaded
    for start, length, bias in segments.loads:
        inside = (addresses >= start + bias) & (addresses < start + bias + length)
        offsets = np.where(inside, addresses - bias, offsets)
    return np.where((offsets >= 0) & (offsets < size), offsets, -1)


def _address_labels(
    data: bytes, layout: wire.Layout, fields: _Fields, addresses: wire.AddressMap | None
) -> bytes:
    """Return the shadow with target addresses in the new file as labels."""
    shadow = np.frombuffer(data, np.uint8).copy()
    target = fields.target
    if addresses is not None:
        starts = np.array(addresses.starts, np.uint64)
        index = np.searchsorted(starts, np.maximum(target, 0).astype(np.uint64), side="right") - 1
        target = target + np.array(addresses.deltas, np.int64)[index]
    labels = target & 0xFFFFFFFF
    _write(shadow, fields, labels)
    _write_words(shadow, layout, fields, labels)
    return shadow.tobytes()


# --- streams --------------------------------------------------------------------------------------


def _elf_header(new: wire.Layout, btf_strings: int | None, more: Steps) -> bytes:
    loads = new.segments.loads
    out = Writer()
    out.number(new.segments.unloaded == 0, len(loads))
    at = 0
    for start, size, bias in loads:
        out.number(start - at, size)
        out.signed(bias)
        at = start
    out.number(0 if btf_strings is None else btf_strings + 1, len(more))
    at = 0
    for start, end, delta in more:
        out.number(start - at, end - start)
        out.signed(delta)
        at = start
    return out.done()


def _encode(
    kind: int,
    header: bytes,
    copies: wire.Copies,
    old: bytes,
    new: bytes,
    predicted: bytes,
    shortest_run: int = 1,
) -> Patch:
    expected = b"".join(new[to : to + length] for length, _, to, _ in copies)
    extra = b"".join(new[to + length : to + length + more] for length, _, to, more in copies)
    difference = np.frombuffer(expected, np.uint8) - np.frombuffer(predicted, np.uint8)
    places = np.flatnonzero(difference)
    if len(places):
        first = np.concatenate([[True], np.diff(places) > JOIN + 1])
        starts = places[first]
        ends = places[np.concatenate([first[1:], [True]])] + 1
        ends = np.clip(starts + shortest_run, ends, np.append(starts[1:], len(difference)))
    else:
        starts = ends = np.zeros(0, np.int64)
    gaps = starts - np.concatenate([np.zeros(1, np.int64), ends[:-1]])[: len(starts)]
    mark = np.zeros(len(difference) + 1, np.int8)
    mark[starts] += 1
    np.subtract.at(mark, ends, 1)
    diff = difference[np.cumsum(mark[:-1], dtype=np.int8).view(bool)].tobytes()
    gap_column = Writer()
    gap_column.number(*gaps.tolist())
    out = Writer()
    out.number(kind, len(old), len(copies.length))
    out.raw(header)
    out.number(len(starts), len(gap_column.done()), *copies.length, *copies.extra)
    ends_of_copies = [0, *(start + length for length, start, _, _ in copies)]
    out.signed(*map(operator.sub, copies.old, ends_of_copies))
    out.raw(gap_column.done())
    out.number(*(ends - starts).tolist())
    return Patch(out.done(), diff, extra)
