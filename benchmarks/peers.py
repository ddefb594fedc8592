"""Run other programs that make small updates, on the same two releases.

Each peer is a function from a :class:`Bench` to an :class:`Outcome`. It raises :class:`Failed` if
the program fails or its output differs from the new release. The programs are installed into a
Debian tree (:func:`install`), not on the host.
"""

from __future__ import annotations

import bz2
import contextlib
import filecmp
import hashlib
import itertools
import lzma
import os
import re
import shutil
import stat
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from benchmarks import pairs, ranges

from proa.factory import cache
from proa.factory.debian import archive
from proa.factory.debian.sdk import Sdk
from proa.progress import Report
from proa.wire.errors import UserError

# Python applies Proa's payloads, as on a machine.
PACKAGES = (
    *("bsdiff", "casync", "ostree", "python3", "time", "xdelta3", "xz-utils", "zchunk", "zstd"),
)
# Not in stable.
NEXT_PACKAGES = ("desync",)

# The memory that a machine may use to apply an update.
SMALL_MEMORY = 64 << 20
# User time, system time, and the memory of the largest process in KiB.
_TIME = '-q -f "%U %S %M"'
_BLOCK = 4096
_HASH = 32


class Failed(Exception):
    """A peer failed; the message says why."""


@dataclass(frozen=True)
class Usage:
    """The CPU time of all processes in seconds, and the memory of the largest one in bytes."""

    cpu: float = 0.0
    memory: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(self.cpu + other.cpu, max(self.memory, other.memory))


@dataclass(frozen=True)
class Outcome:
    """The size of a peer's update and what it needed. ``apply`` is None if it was not applied.

    ``fits`` is whether applying worked with :data:`SMALL_MEMORY`, or None if unknown.
    """

    bytes: int
    make: Usage
    apply: Usage | None
    fits: bool | None = None
    note: str = ""


class Runner:
    """Runs programs and measures them. ``limit`` is the CPU time of each, in seconds."""

    def __init__(self, work: Path, limit: int) -> None:
        self.work = work
        self.limit = limit

    def run(self, *command: str, memory: int | None = None) -> Usage:
        """Run a program, with at most ``memory`` bytes. Raises :class:`Failed` if it fails."""
        usage = self.work / "usage"
        usage.unlink(missing_ok=True)
        with limited(memory) as enter:
            try:
                self._start(f"{enter}ulimit -t {self.limit}; exec", command)
            except UserError as error:
                raise Failed(self._reason(usage, str(error))) from None
        return read_usage(usage)

    def _start(self, before: str, command: Sequence[str]) -> None:
        """Run ``command`` under time(1), after the shell commands ``before``. Raises UserError."""
        raise NotImplementedError

    def _reason(self, usage: Path, output: str) -> str:
        with contextlib.suppress(OSError, ValueError, IndexError):
            if read_usage(usage).cpu >= self.limit - 1:
                return f"not finished in {self.limit} CPU s"
        return " ".join(output.split())[:160]

    def apply(self, *command: str) -> tuple[Usage, bool | None]:
        """Run a program that applies an update, with a memory limit first, then without one."""
        if not can_limit():
            return self.run(*command), None
        try:
            return self.run(*command, memory=SMALL_MEMORY), True
        except Failed:
            return self.run(*command), False


class Bench(Runner):
    """Runs the peers' programs on one part of a pair of releases.

    ``old`` and ``new`` each contain ``image``, a file, and ``tree``, its content. Programs see them
    as ``/old`` and ``/new``, and the empty directory ``work`` as ``/work``.
    """

    def __init__(self, tools: Sdk, old: Path, new: Path, work: Path, limit: int) -> None:
        super().__init__(work, limit)
        self.tools = tools
        self.old = old
        self.new = new

    def _start(self, before: str, command: Sequence[str]) -> None:
        self.tools.run(
            ["bash", "-c", f'{before} time {_TIME} -o /work/usage "$@"', "bench", *command],
            work=self.work,
            binds={"/old": self.old, "/new": self.new},
        )

    def size(self, name: str) -> int:
        """Return the size of a file or directory in ``work``."""
        return size(self.work / name)

    def check(self, name: str) -> None:
        """Raise :class:`Failed` if the file ``name`` in ``work`` differs from the new image."""
        if subprocess.run(["cmp", "-s", self.work / name, self.new / "image"]).returncode != 0:
            raise Failed("the output differs from the new image")
        (self.work / name).unlink()


class Host(Runner):
    """Runs programs of the host, under the time(1) of the tree ``tools``."""

    def __init__(self, tools: Sdk, work: Path, limit: int) -> None:
        super().__init__(work, limit)
        self.tools = tools

    def _start(self, before: str, command: Sequence[str]) -> None:
        tree = self.tools.path
        libraries = f"{tree}/usr/lib/x86_64-linux-gnu"
        # A process that Python starts directly would be charged with Python's own memory.
        timer = f"{tree}/usr/lib64/ld-linux-x86-64.so.2 --library-path {libraries}"
        script = f'{before} {timer} {tree}/usr/bin/time {_TIME} -o {self.work}/usage "$@"'
        result = subprocess.run(
            ["bash", "-c", script, "bench", *command], capture_output=True, text=True
        )
        if result.returncode != 0:
            raise UserError((result.stderr or result.stdout)[-160:])


def size(path: Path) -> int:
    if path.is_dir():
        return sum(p.stat().st_size for p in path.rglob("*") if p.is_file())
    return path.stat().st_size


def read_usage(file: Path) -> Usage:
    """Read the output of time(1) in the format :data:`_TIME`."""
    user, system, peak = file.read_text().splitlines()[-1].split()
    return Usage(float(user) + float(system), int(peak) * 1024)


def _controller() -> tuple[Path, str] | None:
    """Return the directory of memory cgroups, and the name of the file that limits each."""
    root = Path("/sys/fs/cgroup")
    if (root / "memory/memory.limit_in_bytes").exists():
        return root / "memory", "memory.limit_in_bytes"
    with contextlib.suppress(OSError):
        if "memory" in (root / "cgroup.subtree_control").read_text().split():
            return root, "memory.max"
    return None


def can_limit() -> bool:
    """Return whether this host lets us limit memory with cgroups (v1, or v2 at its root)."""
    return _controller() is not None and os.access("/sys/fs/cgroup", os.W_OK)


@contextlib.contextmanager
def limited(memory: int | None) -> Iterator[str]:
    """Yield shell code that limits its shell to ``memory`` bytes, including page cache.

    Programs that need more are killed.
    """
    if memory is None or (controller := _controller()) is None:
        yield ""
        return
    root, file = controller
    group = root / f"proa-bench-{os.getpid()}"
    group.mkdir()
    try:
        (group / file).write_text(str(memory))
        yield f"echo 0 > {group}/cgroup.procs; "
    finally:
        group.rmdir()


def install(directory: Path, maker: pairs.Maker, report: Report) -> Sdk:
    """Return a Debian tree with the peers' programs. Create it if it is missing."""
    packages = " ".join((*PACKAGES, *NEXT_PACKAGES))
    tree = directory / f"peers-{hashlib.sha256(packages.encode()).hexdigest()[:8]}"
    if not tree.is_dir():
        report("installing the programs to compare with")
        with cache.scratch(maker.cache) as work:
            next_release = f"release n={pairs.NEXT}"
            stanzas = [
                pairs.pin(["*"], next_release, 100),
                pairs.pin(NEXT_PACKAGES, next_release, 990),
            ]
            (work / "preferences").write_text("\n".join(stanzas))
            suites = (*maker.mirrors.suites(), (maker.mirrors.archive, pairs.NEXT))
            state = pairs.State(suites, ())
            (work / "sources.list").write_text(state.sources_list)
            maker.tools.run(
                [
                    "mmdebstrap",
                    "--variant=minbase",
                    "--mode=root",
                    "--format=directory",
                    '--aptopt=APT::Install-Recommends "false"',
                    *(f"--aptopt={line}" for line in archive.apt_options()),
                    '--setup-hook=cp /work/preferences "$1"/etc/apt/preferences.d/bench',
                    f"--include={','.join((*PACKAGES, *NEXT_PACKAGES))}",
                    pairs.STABLE,
                    "/work/tree",
                    "/work/sources.list",
                ],
                work=work,
            )
            (work / "tree").rename(tree)
    return Sdk(tree, "peers")


def versions(tools: Sdk) -> dict[str, str]:
    """Return the peers' package versions."""
    names = {*PACKAGES, *NEXT_PACKAGES} - {"time"}
    text = subprocess.run(
        [
            "dpkg-query",
            f"--admindir={tools.path}/var/lib/dpkg",
            *("-W", "-f", "${Package}\t${Version}\n"),
        ],
        check=True,
        capture_output=True,
        text=True,
    ).stdout
    installed = dict(line.split("\t", 1) for line in text.splitlines())
    return {name: installed[name] for name in sorted(names)}


# --- whole images ---------------------------------------------------------------------------


def xdelta3(bench: Bench) -> Outcome:
    """VCDIFF with the whole old image as its window, like mender-binary-delta."""
    window = f"-B{min(max(size(bench.old / 'image'), 1 << 20), (1 << 31) - 1)}"
    options = ("xdelta3", "-f", window, "-s", "/old/image")
    make = bench.run(*options, "-e", "-9", "-S", "lzma", "/new/image", "/work/patch")
    apply, fits = bench.apply(*options, "-d", "/work/patch", "/work/out")
    bench.check("out")
    return Outcome(bench.size("patch"), make, apply, fits)


def zstd(level: int) -> Callable[[Bench], Outcome]:
    def peer(bench: Bench) -> Outcome:
        largest = max(size(bench.old / "image"), size(bench.new / "image"))
        window = f"--long={min(31, max(27, largest.bit_length()))}"
        options = ("zstd", "-q", "-f", window, "--patch-from=/old/image")
        make = bench.run(*options, f"-{level}", "/new/image", "-o", "/work/patch")
        apply, fits = bench.apply(*options, "-d", "/work/patch", "-o", "/work/out")
        bench.check("out")
        return Outcome(bench.size("patch"), make, apply, fits)

    peer.__doc__ = f"zstd -{level} with the old image as its dictionary."
    return peer


def desync(bench: Bench) -> Outcome:
    """Content-defined chunks of about 64 KiB, compressed with zstd, and an index: casync in Go."""
    (bench.work / "store").mkdir()
    (bench.work / "old").symlink_to("/old/image")
    bench.run("desync", "make", "-n", "1", "-s", "/work/store", "/work/old.caibx", "/old/image")
    before = bench.size("store")
    make = bench.run(
        *("desync", "make", "-n", "1", "-s", "/work/store", "/work/new.caibx", "/new/image")
    )
    chunks = bench.size("store") - before
    index = bench.size("new.caibx")
    apply, fits = bench.apply(
        *("desync", "extract", "-n", "1", "-s", "/work/store", "--seed", "/work/old.caibx"),
        *("/work/new.caibx", "/work/out"),
    )
    bench.check("out")
    return Outcome(chunks + index, make, apply, fits, f"index {index}")


def casync(bench: Bench) -> Outcome:
    """Like desync, but with casync, the original in C."""
    store = "--store=/work/store.castr"
    bench.run("casync", "make", store, "/work/old.caibx", "/old/image")
    before = bench.size("store.castr")
    make = bench.run("casync", "make", store, "/work/new.caibx", "/new/image")
    index = bench.size("new.caibx")
    chunks = bench.size("store.castr") - before
    try:
        apply, fits = bench.apply(
            *("casync", "extract", store, "--seed=/old/image", "/work/new.caibx", "/work/out")
        )
        bench.check("out")
    except Failed as error:
        return Outcome(chunks + index, make, None, None, f"apply failed: {error}")
    return Outcome(chunks + index, make, apply, fits, f"index {index}")


def zchunk(bench: Bench) -> Outcome:
    """zchunk as used by SWUpdate: download the byte ranges that the old file lacks over HTTP."""
    bench.run("zck", "-o", "/work/old.zck", "/old/image")
    (bench.work / "served").mkdir()
    make = bench.run("zck", "-o", "/work/served/out.zck", "/new/image")
    with ranges.serving(bench.work / "served") as server:
        fetch = f"cd /work && zckdl -q --source old.zck {server.url}/out.zck"
        apply = bench.run("sh", "-c", fetch)
    apply += bench.run("sh", "-c", "cd /work && unzck out.zck")
    bench.check("out")
    return Outcome(server.sent, make, apply, None, "bytes of HTTP bodies")


def rauc(bench: Bench) -> Outcome:
    """RAUC's adaptive "block-hash-index", emulated: the 4 KiB blocks that the old image lacks.

    RAUC reads its bundle through an NBD device and device-mapper. Here, the missing blocks are in a
    single zstd -3 stream, which compresses better than the small blocks of RAUC's squashfs bundles.
    The index of the new image has 32 bytes for each block.
    """
    started = os.times()
    old_blocks = {
        digest: number for number, digest in enumerate(block_digests(bench.old / "image"))
    }
    digests = list(block_digests(bench.new / "image"))
    missing: dict[bytes, int] = {}
    with (bench.work / "missing").open("wb") as out, (bench.new / "image").open("rb") as new:
        for number, digest in enumerate(digests):
            if digest not in old_blocks and digest not in missing:
                missing[digest] = len(missing)
                out.write(read_block(new, number))
    ended = os.times()
    make = Usage(ended.user + ended.system - started.user - started.system)
    make += bench.run("zstd", "-q", "-3", "--long=27", "/work/missing", "-o", "/work/patch")
    with (
        (bench.work / "out").open("wb") as out,
        (bench.work / "missing").open("rb") as fetched,
        (bench.old / "image").open("rb") as old,
    ):
        for digest in digests:
            unchanged = digest in old_blocks
            out.write(
                read_block(
                    old if unchanged else fetched, (old_blocks if unchanged else missing)[digest]
                )
            )
    bench.check("out")
    index = len(digests) * _HASH
    note = f"emulated; index {index}"
    return Outcome(bench.size("patch") + index, make, None, None, note)


def read_block(file: BinaryIO, number: int) -> bytes:
    file.seek(number * _BLOCK)
    return file.read(_BLOCK)


def block_digests(image: Path) -> Iterator[bytes]:
    with image.open("rb") as file:
        while data := file.read(_BLOCK):
            yield hashlib.sha256(data).digest()


# --- file trees -----------------------------------------------------------------------------


def ostree(bench: Bench) -> Outcome:
    """ostree's static deltas: bsdiff or rolling checksums for each file, compressed with lzma."""
    make_repo = "ostree --repo=/work/made init --mode=archive"
    commit = "ostree --repo=/work/made commit --branch=os --timestamp=2026-01-01 --tree=dir="
    bench.run("sh", "-c", f"{make_repo} && {commit}/old/tree && {commit}/new/tree")
    revision = bench.tools.run(
        ["sh", "-c", "ostree --repo=/work/made rev-parse os^ os"], work=bench.work
    ).split()
    old, new = revision
    make = bench.run(
        *("ostree", "--repo=/work/made", "static-delta", "generate", f"--from={old}"),
        *(f"--to={new}", "--inline", "--min-fallback-size=0", "--filename=/work/delta"),
    )
    bench.run("ostree", "--repo=/work/machine", "init", "--mode=bare")
    bench.run("ostree", "--repo=/work/machine", "pull-local", "/work/made", old)
    shutil.rmtree(bench.work / "made")
    apply, fits = bench.apply(
        *("ostree", "--repo=/work/machine", "static-delta", "apply-offline", "/work/delta")
    )
    bench.run("ostree", "--repo=/work/machine", "checkout", new, "/work/out")
    if difference := differs(bench.work / "out", bench.new / "tree"):
        raise Failed(f"the output differs: {difference}")
    return Outcome(bench.size("delta"), make, apply, fits, "files, not an image")


_EACH = r"""
mkdir -p /work/p
while IFS='	' read -r number old new; do %s; done < /work/list
"""


def bsdiff(bench: Bench) -> Outcome:
    """A reference: bsdiff for each changed file; its streams and new files compressed with xz.

    For applying, the patches are compressed with bzip2, bsdiff's own format. File names, owners and
    modes are not included.
    """
    changed, added = matched(bench.old / "tree", bench.new / "tree")
    lines = [f"{n}\t/old/tree/{old}\t/new/tree/{new}\n" for n, (old, new) in enumerate(changed)]
    (bench.work / "list").write_text("".join(lines))
    make = bench.run("bash", "-c", _EACH % 'bsdiff "$old" "$new" "/work/p/$number" || exit 1')
    (bench.work / "o").mkdir()
    apply, fits = bench.apply(
        "bash", "-c", _EACH % 'bspatch "$old" "/work/o/$number" "/work/p/$number" || exit 1'
    )
    total = 0
    for number, (_, new) in enumerate(changed):
        if not filecmp.cmp(bench.work / "o" / str(number), bench.new / "tree" / new, shallow=False):
            raise Failed(f"{new} differs from the new release")
    with (bench.work / "streams").open("wb") as out:
        for new in added:
            out.write((bench.new / "tree" / new).read_bytes())
    (bench.work / "x").mkdir()
    started = os.times()
    for number in range(len(changed)):
        total += len(lzma.compress(plain_bsdiff((bench.work / "p" / str(number)).read_bytes())))
    ended = os.times()
    make += Usage(ended.user - started.user)
    make += bench.run("xz", "-k", "/work/streams")
    total += bench.size("streams.xz")
    note = f"{len(changed)} changed and {len(added)} new files, no metadata"
    return Outcome(total, make, apply, fits, note)


def plain_bsdiff(data: bytes) -> bytes:
    """Return a BSDIFF40 patch with its three bzip2 streams decompressed."""
    control, difference = (int.from_bytes(data[i : i + 8], "little") for i in (8, 16))
    ends = (32, 32 + control, 32 + control + difference, len(data))
    parts = [bz2.decompress(data[a:b]) for a, b in itertools.pairwise(ends)]
    return data[:32] + b"".join(parts)


def regular(tree: Path) -> dict[str, Path]:
    """Return the regular files below ``tree`` by relative name."""
    return {
        path.relative_to(tree).as_posix(): path
        for path in sorted(tree.rglob("*"))
        if path.is_file() and not path.is_symlink()
    }


def matched(old: Path, new: Path) -> tuple[list[tuple[str, str]], list[str]]:
    """Return the changed files (old name, new name), and the names of new files.

    Paths that differ only in their digits belong to the same file: the paths of kernel modules and
    libraries contain versions.
    """
    before = regular(old)
    after = regular(new)
    by_pattern: dict[str, str] = {}
    for name in before:
        by_pattern.setdefault(re.sub(r"\d+", "0", name), name)
    contents: dict[int, list[Path]] = {}
    for path in before.values():
        contents.setdefault(path.stat().st_size, []).append(path)
    changed: list[tuple[str, str]] = []
    added: list[str] = []
    for name, path in after.items():
        source = name if name in before else by_pattern.get(re.sub(r"\d+", "0", name))
        if source and filecmp.cmp(before[source], path, shallow=False):
            continue
        if source:
            changed.append((source, name))
        elif not any(
            filecmp.cmp(p, path, shallow=False) for p in contents.get(path.stat().st_size, [])
        ):
            added.append(name)
    return changed, added


def differs(first: Path, second: Path) -> str:
    """Return the first path that differs in type, mode, owner or content, or ""."""
    names = [{p.relative_to(t).as_posix() for p in t.rglob("*")} for t in (first, second)]
    if odd := sorted(names[0] ^ names[1]):
        return odd[0]
    for name in sorted(names[0]):
        a = first / name
        b = second / name
        x = a.lstat()
        y = b.lstat()
        if (x.st_mode, x.st_uid, x.st_gid) != (y.st_mode, y.st_uid, y.st_gid):
            return name
        if stat.S_ISLNK(x.st_mode) and a.readlink() != b.readlink():
            return name
        if stat.S_ISREG(x.st_mode) and not filecmp.cmp(a, b, shallow=False):
            return name
    return ""


PEERS: Mapping[str, Callable[[Bench], Outcome]] = {
    "xdelta3": xdelta3,
    "zstd-3": zstd(3),
    "zstd-19": zstd(19),
    "ostree": ostree,
    "desync": desync,
    "casync": casync,
    "zchunk": zchunk,
    "rauc": rauc,
    "bsdiff": bsdiff,
}
