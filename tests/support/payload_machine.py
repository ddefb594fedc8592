"""Run updates with payloads on a machine made of files, with mirrors in memory."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from proa.factory.payload import layout
from proa.factory.payload import make as factory
from proa.machine.system import downloads, http
from proa.machine.system.machine import System
from proa.machine.update import stage
from proa.machine.update.payload import SignedPayload
from proa.machine.update.state import Transfer
from proa.wire import manifest
from proa.wire.payload import format as form
from proa.wire.payload.codec import Codec
from support import payload_releases
from support.machine import Machine, Release

OLD, NEW = "1.0.0", "1.1.0"
ENCODER = f"zstd {Codec().zstd.version}"
CHUNK = 5000  # bytes that this network delivers at once


def use_small_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make groups, windows and writes so small that these releases have several of each."""
    monkeypatch.setattr(layout, "GROUP", 9000)
    monkeypatch.setattr(form, "WINDOW", 32 << 10)
    monkeypatch.setattr(stage, "CHUNK", 8 << 10)
    monkeypatch.setattr(stage, "_CHECKPOINT", 64 << 10)


@dataclass(frozen=True)
class RepositoryPayload:
    """A payload in a repository."""

    data: bytes
    head_length: int
    source: str
    scratch: int

    @property
    def head(self) -> form.Head:
        return form.load_head(self.data[: self.head_length])

    def signed(self, *urls: str) -> SignedPayload:
        return SignedPayload(
            urls=urls,
            size=len(self.data),
            head_length=self.head_length,
            head_sha256=hashlib.sha256(self.data[: self.head_length]).hexdigest(),
            encoder=ENCODER,
            source=self.source,
            origin=OLD if self.source else "",
            scratch=self.scratch,
        )

    def blob(self, number: int) -> tuple[int, int]:
        """Return the begin and the end of a group's blob in the file."""
        sizes = [group.size for group in (*self.head.usr.groups, *self.head.uki.groups)]
        start = self.head_length + sum(sizes[:number])
        return start, start + sizes[number]


@dataclass(frozen=True)
class Pair:
    """Two releases with their directories, and the payloads of the second."""

    old: Release
    new: Release
    delta: RepositoryPayload
    full: RepositoryPayload
    directories: tuple[Path, Path]


def make_pair(directory: Path) -> Pair:
    """Make the releases and their payloads."""
    old, new = (payload_releases.make_release(directory / name, name) for name in (OLD, NEW))
    return Pair(
        _release(old),
        _release(new),
        make(directory, old, new),
        make(directory, None, new),
        (old, new),
    )


def _release(directory: Path) -> Release:
    contents = manifest.load((directory / manifest.MANIFEST).read_bytes())
    content = {name: (directory / name).read_bytes() for name in manifest.PAYLOAD_FILES}
    return Release(str(contents.version), content, contents.root_hash)


def make(directory: Path, old: Path | None, new: Path) -> RepositoryPayload:
    """Make a delta between two release directories, or a full image."""
    tools = factory.Tools(Codec, directory / "store", 1, ENCODER)
    out = directory / "payload"
    source = factory.open_release(old) if old else None
    head = factory.make(source, factory.open_release(new), out, tools, lambda _: None)
    data = out.read_bytes()
    return RepositoryPayload(data, len(data) - head.body, head.source.hex(), head.scratch)


def make_machine(directory: Path, pair: Pair) -> Machine:
    """Return a machine that runs the old release and can boot the new one."""
    machine = Machine(directory, "uefi", pair.old)
    machine.releases[pair.new.root_hash] = pair.new
    return machine


# --- The network ----------------------------------------------------------------------------------


class Stop(BaseException):
    """Ends the updater like SIGKILL: it is no Exception, so the updater does not catch it."""


@dataclass
class Network:
    """Files on mirrors. ``fetched`` counts bytes; ``chunk`` is called before each chunk."""

    files: dict[str, bytes] = field(default_factory=dict)
    fetched: int = 0
    chunk: Callable[[str, int], None] = lambda url, offset: None

    def download(
        self,
        url: str,
        start: int,
        size: int,
        _timeouts: downloads.Timeouts,
        _pause: Callable[[float], None] = lambda _: None,
        *,
        end: int | None = None,
    ) -> Iterator[bytes]:
        """Replace ``downloads.download``."""
        if url not in self.files:
            raise http.FetchError(f"{url}: the server answered 404", status=404, temporary=False)
        data = self.files[url]
        if len(data) != size:
            raise downloads.WrongSize(f"{url} has {len(data)} bytes; {size} were signed")
        end = size if end is None else end
        for offset in range(start, end, CHUNK):
            self.chunk(url, offset)
            piece = data[offset : min(offset + CHUNK, end)]
            self.fetched += len(piece)
            yield piece


def serve(network: Network, pair: Pair, mirror: str = "http://one/") -> stage.Release:
    """Put the second release on a mirror; return it with all its payloads, the delta first."""
    urls = {}
    for name, data in pair.new.content.items():
        network.files[f"{mirror}{name}"] = data
        urls[name] = [f"{mirror}{name}"]
    network.files[f"{mirror}delta"] = pair.delta.data
    network.files[f"{mirror}full"] = pair.full.data
    payloads = [pair.delta.signed(f"{mirror}delta"), pair.full.signed(f"{mirror}full")]
    return stage.Release(pair.new.manifest, urls, payloads)


def also_at(release: stage.Release, network: Network, mirror: str) -> stage.Release:
    """Put the same files on another mirror, which is tried last."""

    def at(urls: tuple[str, ...] | list[str]) -> tuple[str, ...]:
        name = urls[0].rpartition("/")[2]
        network.files[f"{mirror}{name}"] = network.files[urls[0]]
        return (*urls, f"{mirror}{name}")

    return replace(
        release,
        urls={name: at(list(urls)) for name, urls in release.urls.items()},
        payloads=[replace(signed, urls=at(signed.urls)) for signed in release.payloads],
    )


def only(release: stage.Release, *ways: int) -> stage.Release:
    """Keep only these payloads: 0 is the delta, 1 the full image."""
    return replace(release, payloads=[release.payloads[way] for way in ways])


def stage_release(
    machine: Machine,
    release: stage.Release,
    messages: list[str] | None = None,
    system: System | None = None,
    timeouts: downloads.Timeouts = downloads.TIMEOUTS,
) -> Transfer:
    """Stage a release whose signatures were checked. Its progress messages go to ``messages``."""
    report = (messages if messages is not None else []).append
    system = system or machine.system()
    return stage.Staging(system, release, timeouts, lambda done, size: None, report).run()
