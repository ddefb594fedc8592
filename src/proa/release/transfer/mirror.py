"""A partial copy of a server's repository, in which the workstation signs drafts.

It has the server's current metadata and manifests, and the releases that deltas start from. It is
in the cache, and never shares metadata with the local repository, which has the lab's releases.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from tuf.api.metadata import Metadata, TargetFile, Targets

from proa import file_locks, paths
from proa.factory import atomic, cache, publish
from proa.factory.signing import builder, keys, sweep
from proa.factory.signing.errors import PublishError
from proa.factory.signing.storage import State, load_state, target_path
from proa.factory.signing.targets import version_of
from proa.progress import Report
from proa.release.transfer.transport import Transport
from proa.wire import layout, publication, variant, version
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import EXTENSIONS, MANIFEST, PAYLOAD_FILES
from proa.wire.publication import Destination, Draft, Receipt, Upload
from proa.wire.text import printable

# Payloads are made from three old releases by default.
_KEPT_RELEASES = 3
# The server deletes a damaged upload and asks for it again.
ROUNDS = 4


class Server(Protocol):
    """The operations of a server that publishing needs."""

    @property
    def name(self) -> str:
        """Its URL, or the path of the directory that it serves."""

    @property
    def location(self) -> str:
        """The URL or the path of its repository."""

    @property
    def link(self) -> Transport: ...

    def destination(self) -> Destination: ...

    def submit_draft(self, extension: str, draft: str) -> Receipt: ...


class Outdated(PublishError):
    """Somebody else has changed the server's repository since the mirror was fetched."""


@dataclass(frozen=True)
class Pushed:
    """The older releases that a push has found damaged on the server's disk."""

    incomplete: tuple[str, ...] = ()
    """The versions that still lack files."""
    repaired: tuple[str, ...] = ()
    """The versions whose lost files were uploaded again."""


@contextlib.contextmanager
def opened(server: Server, keys_dir: Path, cache_dir: Path, local: Path) -> Iterator[Mirror]:
    """Yield the locked mirror of a server. Files in the repository ``local`` save downloads."""
    name = hashlib.sha256(server.name.encode() + keys.dump(keys.roots(keys_dir)[0])).hexdigest()
    directory = cache_dir / "servers" / name[:16]
    busy = PublishError(
        f"another command on this computer is changing {server.name}",
        hint="Retry when it has finished. Nothing was changed.",
        kind=ErrorKind.LOCKED,
    )
    with file_locks.held(directory.with_suffix(".lock"), mode=0o600, busy=busy, timeout=30):
        for stale in (directory / "metadata", *paths.glob(directory, f"{EXTENSIONS}/*/metadata")):
            cache.remove(stale)
        mirror = Mirror(server, keys_dir, directory, local, server.destination())
        mirror.follow_roots()
        mirror.check_online_keys()
        try:
            yield mirror
        except UserError as error:
            error.message = error.message.replace(str(directory), server.location)
            raise
        mirror.trim()


def retrying[T](attempt: Callable[[], T], report: Report) -> T:
    """Repeat an attempt to change the server while other publishers get ahead of it."""
    for _ in range(ROUNDS):
        try:
            return attempt()
        except Outdated as error:
            report(f"{error.message}; trying again")
    return attempt()


@dataclass
class Mirror:
    """The copy in ``directory``. An empty ``extension`` means the repository of the system."""

    server: Server
    keys_dir: Path
    directory: Path
    local: Path
    destination: Destination
    _states: dict[str, State | None] = field(default_factory=dict)
    _pushed: set[str] = field(default_factory=set)
    signs_drafts = True

    def extensions(self) -> tuple[str, ...]:
        """Return the names of the server's extensions."""
        return self.destination.extensions

    def follow_roots(self) -> None:
        """Give a build machine's key directory the roots that the owner has published since."""
        for extension in ("", *self.destination.extensions):
            builder.follow_roots(self.keys_dir, functools.partial(self.read_metadata, extension))

    def read_metadata(self, extension: str, name: str) -> bytes | None:
        """Return a metadata file of the server, unverified, or None if it does not exist."""
        return self.server.link.read(f"{prefix(extension)}metadata/{name}")

    def check_online_keys(self) -> None:
        """Raise an error unless the server can sign for the newest root."""
        root = keys.roots(self.keys_dir)[-1].signed
        for role in keys.ONLINE:
            if set(root.roles[role].keyids).isdisjoint(self.destination.online_keys):
                raise keys.KeysError(
                    f"{self.server.name} does not have the {role} key of root {root.version} "
                    f"in {self.keys_dir}",
                    hint=f"If you have replaced this key, copy {self.keys_dir / 'online'} over the "
                    "server's --online-keys, and repeat the command. Otherwise, check --keys.",
                )

    def fetch(self, extension: str, *, restored: bool = False) -> None:
        """Replace the metadata with the server's, and verify it.

        Unless the server was ``restored``, it must not be older than before: signing old metadata
        again would bring withdrawn releases back.
        """
        part = publish.part(self.directory, extension)
        cache.remove(part / "metadata")
        roots = keys.roots(self.keys_dir)
        fetch_metadata(self.server.link, extension, part / "metadata", len(roots))
        try:
            state = self._states[extension] = load_state(part, roots)
        except PublishError as error:
            error.hint = "Pass the keys that it was created with, and their newest root (--keys)."
            raise
        if state and not restored:
            self._check_not_older(extension, state.targets.version)

    def _check_not_older(self, extension: str, number: int) -> None:
        seen = publish.part(self.directory, extension) / "seen"
        if paths.exists(seen) and number < int(seen.read_text()):
            raise PublishError(
                f"the repository on {self.server.name} is older than when you last used it",
                hint="If you have restored a backup, run `proa repo resign --after-restore`.",
                kind=ErrorKind.REPOSITORY,
            )
        atomic.write(seen, b"%d\n" % number)

    def lost(self, extension: str) -> set[str]:
        """Return the published targets that are not on the server's disk."""
        start = prefix(extension)
        lost = self.destination.lost
        return {path.removeprefix(start) for path in lost if path.startswith(start)}

    def provide_manifests(self, extension: str) -> None:
        """Download the manifests of all published releases."""
        published = self.targets(extension).targets
        manifests = [path for path in published if variant.file_of(path) == MANIFEST]
        self._provide(extension, manifests, lambda _: None)

    def provide_release(self, extension: str, name: str, report: Report, other: str = "") -> None:
        """Download what a delta needs of a published release, or of its ``other`` variant."""
        target_paths = {variant.path(name, other, file) for file in (MANIFEST, *PAYLOAD_FILES)}
        self._provide(
            extension, sorted(target_paths & self.targets(extension).targets.keys()), report
        )

    def payload_file(self, release: Path, origin: str) -> Path:
        """Return where a payload is kept until it is published, so that its upload can resume."""
        folder = self.directory / "payloads" / atomic.digest(release / MANIFEST).sha256
        folder.mkdir(parents=True, exist_ok=True)
        return folder / (f"from-{origin}.payload" if origin else "full.payload")

    def forget_payloads(self) -> None:
        """Remove the files of :meth:`payload_file`."""
        cache.remove(self.directory / "payloads")

    def trim(self) -> None:
        """Remove old downloads. :meth:`push` does that too, but a build machine may never sign."""
        for extension in self._states.keys() - self._pushed:
            _prune(publish.part(self.directory, extension), self.targets(extension))

    def targets(self, extension: str) -> Targets:
        """Return the verified targets metadata of the last :meth:`fetch`."""
        state = self._states[extension]
        return state.targets if state else Targets()

    def _provide(self, extension: str, target_paths: Iterable[str], report: Report) -> None:
        part = publish.part(self.directory, extension)
        for target in (self.targets(extension).targets[path] for path in target_paths):
            file = target_path(part, target)
            sha256 = target.hashes["sha256"]
            local = target_path(publish.part(self.local, extension), target)
            if matches(file, target.length, sha256):
                continue
            file.unlink(missing_ok=True)
            if matches(local, target.length, sha256):
                file.parent.mkdir(parents=True, exist_ok=True)
                file.symlink_to(local.absolute())
            else:
                counter = Counter(f"downloading {target.path}", target.length, report)
                url = file.relative_to(self.directory).as_posix()
                self.server.link.download(url, file, target.length, sha256, counter.show)

    def push(self, extension: str, sources: Sequence[Path], report: Report) -> Pushed:
        """Publish the newest targets metadata on the server, with the files that it lacks.

        These are taken from the mirror, or from ``sources``.
        """
        part = publish.part(self.directory, extension)
        state = self._states[extension]
        revisions = paths.glob(part, "metadata/*.targets.json")
        newest = max(revisions, key=lambda file: int(file.name.split(".")[0]))
        roots = tuple(keys.dump(root).decode() for root in keys.roots(self.keys_dir))
        draft = Draft(state.targets.version if state else 0, newest.read_text(), roots)
        (part / "draft.json").write_bytes(publication.dump(draft))
        targets = Metadata[Targets].from_file(str(newest)).signed
        for _ in range(ROUNDS):
            receipt = self._submit(extension, part / "draft.json", report)
            files = dict(_find(receipt, part, sources))
            if receipt.outcome != "incomplete" and not files:
                atomic.write(part / "seen", b"%d\n" % targets.version)
                _prune(part, targets)
                self._pushed.add(extension)
                return self._outcome(extension, targets, receipt)
            if not files:
                raise PublishError(
                    f"{self.server.name} lacks {printable(receipt.missing[0].path)}",
                    hint="The release was replaced or damaged meanwhile. Repeat the command, "
                    "or upload the release again.",
                    kind=ErrorKind.INVALID_RELEASE,
                )
            self._upload(files, report)
        raise upload_error(self.server.name, (*receipt.missing, *receipt.lost)[0])

    def _outcome(self, extension: str, targets: Targets, receipt: Receipt) -> Pushed:
        still_lost = {upload.path for upload in receipt.lost}
        old = self.targets(extension).targets
        unchanged = {path for path, target in targets.targets.items() if old.get(path) == target}
        repaired = (self.lost(extension) & unchanged) - still_lost
        return Pushed(
            incomplete=tuple(sorted({version_of(path) for path in still_lost})),
            repaired=tuple(sorted({version_of(path) for path in repaired})),
        )

    def _submit(self, extension: str, draft: Path, report: Report) -> Receipt:
        report("waiting for the server")
        sha256 = atomic.digest(draft).sha256
        self.server.link.upload(draft, sha256)
        receipt = self.server.submit_draft(extension, sha256)
        if receipt.outcome == "outdated":
            raise Outdated(
                f"somebody else has just changed the repository on {self.server.name}",
                hint="Repeat the command.",
                kind=ErrorKind.LOCKED,
            )
        return receipt

    def _upload(self, files: dict[Upload, Path], report: Report) -> None:
        upload_all(self.server.link, files, report)


def upload_all(link: Transport, files: dict[Upload, Path], report: Report) -> None:
    """Upload files, and report their progress together."""
    counter = Counter("uploading", sum(upload.size for upload in files), report)
    for upload, file in files.items():
        link.upload(file, upload.sha256, counter.show)
        counter.finished += upload.size


def upload_error(url: str, upload: Upload) -> PublishError:
    """Return the error for a file that the server still lacks after several uploads."""
    return PublishError(
        f"{url} keeps asking for {printable(upload.path)}",
        hint="The uploads arrive damaged. Check the proxies on the way, and the server's disk.",
        kind=ErrorKind.UNREACHABLE,
    )


@dataclass
class Counter:
    """Reports the progress of a transfer. ``finished`` is the size of the earlier files."""

    stage: str
    total: int
    report: Report
    finished: int = 0

    def show(self, received: int) -> None:
        unit, name = (10**6, "MB") if self.total >= 10**7 else (10**3, "kB")
        done = math.ceil((self.finished + received) / unit)
        total = math.ceil(self.total / unit)
        self.report(f"{self.stage}: {done} of {total} {name}")


def fetch_metadata(link: Transport, extension: str, folder: Path, roots: int) -> None:
    """Download the current metadata without verifying it. This computer has ``roots`` roots."""

    def get(name: str) -> bytes | None:
        if (data := link.read(f"{prefix(extension)}metadata/{name}")) is not None:
            folder.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
        return data

    # What is missing or invalid here is reported when the files are verified.
    with contextlib.suppress(ValueError, KeyError, TypeError):
        layout.follow_timestamp(lambda name: get(name) or b"")
    # One more than the workstation has shows that its keys are outdated.
    for number in range(1, roots + 2):
        if get(f"{number}.root.json") is None:
            break


def prefix(extension: str) -> str:
    """Return the start of the paths of an extension in a repository."""
    return f"{EXTENSIONS}/{extension}/" if extension else ""


def matches(file: Path, size: int, sha256: str) -> bool:
    """Return whether a file exists and has this content."""
    has_size = paths.is_file(file) and file.stat().st_size == size
    return has_size and atomic.digest(file).sha256 == sha256


def _find(receipt: Receipt, part: Path, sources: Sequence[Path]) -> Iterator[tuple[Upload, Path]]:
    """Yield the uploads that a receipt asks for, with their files, as far as these are here."""
    for upload in (*receipt.missing, *receipt.lost):
        target = TargetFile(upload.size, {"sha256": upload.sha256}, upload.path)
        for file in (target_path(part, target), *sources):
            if matches(file, upload.size, upload.sha256):
                yield upload, file
                break


def _prune(part: Path, targets: Targets) -> None:
    """Remove the large files, except those that the next deltas start from."""
    names = sorted({version_of(path) for path in targets.targets}, key=version.parse)
    kept = (
        path
        for path in targets.targets
        if variant.file_of(path) == MANIFEST
        or (variant.file_of(path) in PAYLOAD_FILES and version_of(path) in names[-_KEPT_RELEASES:])
    )
    needed_paths = {target_path(part, targets.targets[path]) for path in kept}
    for file in set(part.glob("targets/*/*")) - needed_paths:
        cache.remove(file)
    sweep.remove_empty(part / "targets")
