"""Give damaged payloads to the updater and to the readers of each part.

    PYTHONPATH=src:tests python -m fuzz.mutations --cases 20000

There are two kinds of cases:

* download: the updater downloads a damaged payload and checks its hashes. The result must be the
  signed release, or an error.
* reader: the reader of one part, such as a blob, a patch or an image, gets damaged data without
  any check of hashes. Its output may be wrong, but it must raise only its own exceptions, produce
  no more output than declared, and use at most :data:`ROOM` bytes of memory.

The command prints the number of cases for each result. It stops at the first failure, with a
traceback and the number of the case; ``--first`` repeats from there.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import io
import random
import resource
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from proa.machine.system import downloads, http
from proa.machine.system.machine import System
from proa.machine.update import payload as machine
from proa.wire.payload import erofs, patch
from proa.wire.payload import format as form
from proa.wire.payload.bytecode import PayloadError
from proa.wire.payload.codec import Codec
from proa.wire.payload.format import Image, Packing, Section
from proa.wire.payload.unpack import Resources, held, unpack
from support import payload_samples
from support.payload_samples import Payload

# The address space in bytes that a case may use in addition to what the program already has.
ROOM = 256 << 20

# --- Damage ---------------------------------------------------------------------------------------

# Numbers at the limits of their types.
_NUMBERS = (
    b"\xff\xff\xff\xff\x0f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\x80\x80\x80\x80\x10",
    b"\x80\x80\x80\x04",
    b"\xff\x7f",
    b"\0\0\0\0",
    b"\xff\xff\xff\xff",
)


def damage(data: bytes, rng: random.Random, other: bytes = b"") -> bytes:
    """Return ``data`` with one to three random changes, some with data from ``other``."""
    for _ in range(rng.choice((1, 1, 1, 2, 3))):
        data = _damage_once(data, rng, other)
    return data


def _damage_once(data: bytes, rng: random.Random, other: bytes) -> bytes:
    at = rng.randrange(len(data) + 1)
    end = min(at + rng.choice((1, 1, 2, 4, 8, 64, 4096)), len(data))
    match rng.randrange(10):
        case 0:  # flip a bit
            if at == len(data):
                return data
            return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
        case 1:  # change a byte
            return data[:at] + bytes([rng.randrange(256)]) + data[at + 1 :]
        case 2:  # truncate
            return data[:at]
        case 3:  # append
            return data + rng.randbytes(rng.choice((1, 2, 100)))
        case 4:  # delete
            return data[:at] + data[end:]
        case 5:  # insert
            return data[:at] + rng.randbytes(end - at) + data[at:]
        case 6:  # duplicate
            return data[:end] + data[at:]
        case 7:  # exchange two ranges
            other_start = rng.randrange(len(data) + 1)
            low, high = min(at, other_start), max(at, other_start)
            length = min(rng.choice((1, 2, 16, 300)), high - low, len(data) - high)
            first, second = data[low : low + length], data[high : high + length]
            return data[:low] + second + data[low + length : high] + first + data[high + length :]
        case 8:  # write an extreme number
            number = rng.choice(_NUMBERS)
            return data[:at] + number + data[at + rng.choice((0, 1, len(number))) :]
        case _:  # copy from the other data, from the same offset or another
            start = at if rng.random() < 0.5 else rng.randrange(len(other) + 1)
            piece = other[start : start + end - at]
            return data[:at] + piece + data[at + len(piece) :]


# --- Downloads ------------------------------------------------------------------------------------


def receive(sample: Payload, data: bytes, state: Path, *, fake_size: bool) -> tuple[bytes, bytes]:
    """Apply the file ``data`` from a mirror instead of the signed payload, like a machine.

    Return /usr and the boot image. With ``fake_size``, the mirror claims that ``data`` has the
    signed size.
    """
    length = len(sample.head) + sum(map(len, sample.blobs))

    def download(
        url: str, start: int, size: int, *_: object, end: int | None = None
    ) -> Iterator[bytes]:
        if len(data) != size and not fake_size:
            raise downloads.WrongSize(f"{url} has another size", temporary=False)
        content = data[start : size if end is None else end]
        for at in range(0, len(content), 1000):
            yield content[at : at + 1000]
        if len(content) < (size if end is None else end) - start:
            raise http.FetchError(f"{url}: the transfer ended early")

    system = SimpleNamespace(state_dir=state, sleep=lambda _: None)
    signed = machine.SignedPayload(
        urls=("mirror:",),
        size=length,
        head_length=len(sample.head),
        head_sha256=hashlib.sha256(sample.head).hexdigest(),
        encoder="",
        source="",
        origin="",
    )
    slot = bytearray()
    real, downloads.download = downloads.download, cast(Any, download)
    try:
        mirrors = machine.Mirrors(cast(System, system), downloads.TIMEOUTS, lambda line: None)
        payload = machine.Payload(cast(System, system), signed, mirrors)
        built, resources = payload.head.usr, open_resources(sample)
        for piece in machine.checked(payload.output(built, 0, resources), built, 0):
            slot += piece
        uki = payload.head.uki
        boot = b"".join(payload.output(uki, 0, resources))
        if hashlib.sha256(boot).digest() != uki.sha256:
            raise machine.Unusable("the boot image is wrong")
        return bytes(slot), boot
    finally:
        downloads.download = real
        # Only checked data may be written, even if the payload is rejected.
        assert slot == sample.outputs[0][: len(slot)]


def open_resources(sample: Payload) -> Resources:
    return Resources(sample.read, Codec(), io.BytesIO)


def try_download(sample: Payload, other: Payload, rng: random.Random, state: Path) -> str:
    """Download a damaged payload like a machine; return the result."""
    signed = sample.head + b"".join(sample.blobs)
    foreign = other.head + b"".join(other.blobs)
    data = foreign if rng.random() < 0.01 else damage(signed, rng, foreign)
    for name in state.iterdir():
        if rng.random() < 0.5:
            name.unlink()
    # Files of an earlier attempt may complete the download.
    resumable = any(state.iterdir())
    try:
        output = receive(sample, data, state, fake_size=rng.random() < 0.7)
    except (machine.Unusable, http.FetchError) as error:
        return f"rejected: {type(error).__name__}"
    assert output == sample.outputs, "the output differs from the signed release"
    assert resumable or data[: len(signed)] == signed, "a damaged payload was accepted"
    return "correct output"


# --- Readers --------------------------------------------------------------------------------------


_PARTS = ("head", "blob", "table", "plan", "lanes", "control", "old", "erofs")


@dataclass(frozen=True)
class BlobParts:
    """The decompressed parts of a blob."""

    plan: bytes
    lanes: tuple[tuple[bytes, bytes, bytes], ...]

    def packed(self) -> bytes:
        """Return a blob with these parts, uncompressed."""

        def section(data: bytes) -> tuple[Section, bytes]:
            return Section(Packing.NONE, len(data), len(data)), data

        lanes = [[section(data) for data in lane] for lane in self.lanes]
        return form.dump_blob(section(self.plan), lanes)


def open_blob(blob: bytes) -> BlobParts:
    from proa.wire.payload import unpack as module

    table = form.load_blob(blob, len(blob))
    at = table.content
    contents = []
    for section in (table.plan, *(section for lane in table.lanes for section in lane)):
        contents.append(b"".join(module._content(section, held(blob), at, Codec())))
        at += section.stored
    lanes = [
        cast(tuple[bytes, bytes, bytes], tuple(contents[n : n + 3]))
        for n in range(1, len(contents), 3)
    ]
    return BlobParts(contents[0], tuple(lanes))


def consume(pieces: Iterator[bytes], most: int) -> bytes | None:
    """Read an output like a machine; return None if it has more than ``most`` bytes."""
    output = bytearray()
    for piece in pieces:
        output += piece
        if len(output) > most:
            return None
    return bytes(output)


def run_blob(blob: bytes, length: int, resources: Resources) -> str:
    try:
        output = consume(unpack(held(blob), resources), length)
    except PayloadError as error:
        _assert_enough_memory(error)
        return "rejected: PayloadError"
    except OSError:
        return "rejected: OSError"
    if output is None:
        return "too much output"
    return "some output"


def _assert_enough_memory(error: Exception) -> None:
    message = str(error).lower()
    assert "allocation" not in message and "out of memory" not in message, error


def try_reader(sample: Payload, other: Payload, rng: random.Random) -> str:
    """Damage one part of a payload and pass it to the reader of that part."""
    entries = [*sample.parsed.usr.groups, *sample.parsed.uki.groups]
    number = rng.randrange(len(sample.blobs))
    blob, length = sample.blobs[number], entries[number].length
    foreign = rng.choice(other.blobs)
    match rng.choice(_PARTS):
        case "head":
            try:
                form.load_head(damage(sample.head, rng, other.head))
            except PayloadError:
                return "head: rejected"
            return "head: read"
        case "blob":
            return "blob: " + run_blob(damage(blob, rng, foreign), length, open_resources(sample))
        case "table":
            start = form.load_blob(blob, len(blob)).content
            table = damage(blob[:start], rng, foreign)
            return "table: " + run_blob(table + blob[start:], length, open_resources(sample))
        case "plan":
            parts = open_blob(blob)
            plan = damage(parts.plan, rng, open_blob(foreign).plan)
            damaged = BlobParts(plan, parts.lanes).packed()
            return "plan: " + run_blob(damaged, length, open_resources(sample))
        case "lanes":
            parts = open_blob(blob)
            lanes = [list(lane) for lane in parts.lanes]
            for lane in lanes:
                for index in range(3):
                    if rng.random() < 0.3:
                        lane[index] = damage(lane[index], rng, parts.plan)
            damaged = BlobParts(parts.plan, tuple(cast(Any, map(tuple, lanes)))).packed()
            return "lanes: " + run_blob(damaged, length, open_resources(sample))
        case "control":
            return "control: " + _patch(rng)
        case "old":
            images = dict(sample.images)
            for image in Image:
                if image in images:
                    images[image] = damage(images[image], rng, foreign)
            damaged_old = Payload(sample.head, sample.blobs, images, sample.outputs)
            return "old: " + run_blob(blob, length, open_resources(damaged_old))
        case _:
            return "erofs: " + walk(damage(sample.outputs[0], rng, foreign))


def _patch(rng: random.Random) -> str:
    """Damage a patch between two programs, or the old program, and apply it."""
    old, control, diff, extra, size = patches()[rng.random() < 0.7]
    if rng.random() < 0.8:
        control = damage(control, rng, old)
    if rng.random() < 0.2:
        diff, extra = damage(diff, rng, old), damage(extra, rng, old)
    if rng.random() < 0.4:
        # Damage the headers of the program, which the reader parses.
        cut = rng.choice((64, 120, len(old)))
        old = (
            damage(old[:cut], rng, control).ljust(cut, b"\0") + old[cut:]
            if rng.random() < 0.5
            else old[:-576] + damage(old[-576:], rng, control)
        )
    try:
        output = consume(
            patch.apply(control, _stream(diff), _stream(extra), _reader(old), size), size
        )
    except patch.PatchError:
        return "rejected"
    assert output is not None and len(output) == size
    return "some output"


_PATCHES: list[tuple[bytes, bytes, bytes, bytes, int]] = []


def patches() -> Sequence[tuple[bytes, bytes, bytes, bytes, int]]:
    """Return a patch of text and one of a program: (old, control, diff, extra, new size)."""
    if not _PATCHES:
        from proa.factory.payload import patch as factory

        pairs = [
            (payload_samples.files(False)[name], payload_samples.files(True)[name])
            for name in ("share/text", "bin/program")
        ]
        for old, new in pairs:
            result = factory.make(old, new)
            _PATCHES.append((old, result.control, result.diff, result.extra, len(new)))
        assert [result[1][0] for result in _PATCHES] == [patch.PLAIN, patch.ELF]
    return _PATCHES


def _stream(data: bytes) -> patch.Stream:
    stream = io.BytesIO(data)
    return stream.read


def _reader(data: bytes) -> patch.Reader:
    return lambda offset, size: data[offset : offset + size]


def walk(image: bytes) -> str:
    """Read an erofs image, with at most 16 MiB of file content."""
    try:
        parsed = erofs.Image(_reader(image), len(image))
        left = 16 << 20
        codec = Codec()
        for entry in parsed.walk():
            extents = parsed.extents(entry.inode)
            left -= entry.inode.size
            if entry.is_file and left > 0:
                file = erofs.PlainFile(_reader(image), extents, codec)
                for start in range(0, file.size, 1 << 18):
                    file.read(start, 1 << 18)
    except erofs.ErofsError:
        return "rejected"
    return "read"


# --- Command --------------------------------------------------------------------------------------


@contextlib.contextmanager
def limited_memory() -> Iterator[None]:
    """Raise :class:`MemoryError` if the ``with`` block uses more than :data:`ROOM`."""
    pages = int(Path("/proc/self/statm").read_text().split()[0])
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (pages * resource.getpagesize() + ROOM, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))


def run(delta: Payload, full: Payload, state: Path, cases: range) -> Counter[str]:
    """Run these cases; return how often each result occurred."""
    results: Counter[str] = Counter()
    patches()
    with limited_memory():
        for number in cases:
            rng = random.Random(number)
            sample, other = (delta, full) if rng.random() < 0.7 else (full, delta)
            try:
                if number % 3:
                    results["reader " + try_reader(sample, other, rng)] += 1
                else:
                    results["download " + try_download(sample, other, rng, state)] += 1
            except BaseException as error:
                error.add_note(f"case {number}")
                raise
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=int, default=10_000)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--most-seconds", type=int, default=60, help="CPU time for each case")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        delta = payload_samples.make(Path(directory), delta=True)
        full = payload_samples.make(Path(directory), delta=False)
        state = Path(directory, "state")
        state.mkdir()
        results: Counter[str] = Counter()
        slowest = (0.0, 0)
        start = time.process_time()
        for number in range(args.first, args.first + args.cases):
            signal.setitimer(signal.ITIMER_VIRTUAL, args.most_seconds)  # kills a case that hangs
            case_start = time.process_time()
            results += run(delta, full, state, range(number, number + 1))
            slowest = max(slowest, (time.process_time() - case_start, number))
    for name, count in sorted(results.items()):
        print(f"{count:7}  {name}")
    print(f"{sum(results.values()):7}  cases in {time.process_time() - start:.0f} s of CPU")
    print(f"slowest case: {slowest[1]}, {slowest[0]:.2f} s")
    print(f"peak memory {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10} MiB")


if __name__ == "__main__":
    main()
