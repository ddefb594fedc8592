"""The TUF repository of published releases: signed static files for any web server.

::

    metadata/N.root.json N.targets.json N.snapshot.json timestamp.json
    targets/<version>/<sha256>.<file>

A release has the targets ``<version>/manifest.json`` and ``<version>/<file>`` for each file that
machines install. A published version never changes. The targets metadata lists withdrawn versions
(``x-proa-withdrawn``), so that they cannot be reused for other content.

Payloads are the targets ``<version>/full.payload`` and ``<version>/from-<first 16 digits of the
source's verity root hash>.payload``. They can be added or replaced after the release, because they
always produce the same files.

Files are written in the order targets, ``N.targets.json``, ``N.snapshot.json``, ``timestamp.json``.
Only the last one makes the others current, so an interruption leaves the old repository intact.
After a key rotation, the old and the new key both sign, and the new root is written last. Machines
with either root can then read the repository at any time.
"""

from __future__ import annotations

import contextlib
import copy
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import TypeVar

from tuf.api.exceptions import RepositoryError as TufError
from tuf.api.metadata import (
    Metadata,
    MetaFile,
    Root,
    Snapshot,
    TargetFile,
    Targets,
    Timestamp,
)

from proa.factory import atomic
from proa.factory.payload import file as payload_file
from proa.factory.payload.file import PayloadFile
from proa.factory.signing import keys
from proa.wire import manifest, version
from proa.wire.errors import UserError
from proa.wire.manifest import BOOT, EXTENSIONS, MANIFEST, PAYLOAD_FILES, Manifest, ManifestError

WITHDRAWN = "x-proa-withdrawn"

# Exit status of commands that publish; documented in docs/guides/signing.md. 3 is KEYS_EXIT.
RELEASE_EXIT = payload_file.RELEASE_EXIT
TAKEN_EXIT = 5
LOCKED_EXIT = 6
UNKNOWN_EXIT = 7
REPOSITORY_EXIT = 8
PAYLOAD_EXIT = payload_file.PAYLOAD_EXIT
WRITE_EXIT = payload_file.WRITE_EXIT

_Role = TypeVar("_Role", Root, Snapshot, Targets, Timestamp)
Report = Callable[[str], None]


class PublishError(UserError):
    """A release or a repository cannot be used. ``code`` is one of the exit statuses above."""


@dataclass(frozen=True)
class Lifetimes:
    """The lifetimes of signatures. They limit how long a mirror can hide updates."""

    targets: timedelta = timedelta(days=90)
    snapshot: timedelta = timedelta(days=7)
    timestamp: timedelta = timedelta(days=1)


DEFAULT_LIFETIMES = Lifetimes()


@dataclass(frozen=True)
class Published:
    """The result of :func:`publish`. ``new`` is False if the release was already published.

    ``files`` and ``payloads`` map names to sizes in bytes. ``payloads`` has only new ones.
    ``channels`` are the channels that the release was built for; empty means any.
    """

    version: str
    files: Mapping[str, int]
    new: bool
    channels: tuple[str, ...] = ()
    payloads: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Payload:
    """A published payload with its ``size`` in bytes.

    A delta has the root hash (``source``) and the version (``origin``) that it updates from. Both
    are empty for the full payload.
    """

    name: str
    size: int
    source: str
    origin: str
    encoder: str


@dataclass(frozen=True)
class Listed:
    """A version in the repository. ``size`` is in bytes without payloads, and 0 if withdrawn."""

    version: str
    size: int
    withdrawn: bool
    payloads: tuple[Payload, ...] = ()


@dataclass(frozen=True)
class Signatures:
    """The expiry dates of the repository's signatures."""

    root: datetime
    targets: datetime
    snapshot: datetime
    timestamp: datetime


@dataclass(frozen=True)
class _State:
    """The current metadata of a repository."""

    root: Root
    targets: Targets
    snapshot: Snapshot
    timestamp: Timestamp


def publish(
    release: Path,
    repository: Path,
    keys_dir: Path,
    now: datetime,
    *,
    lifetimes: Lifetimes = DEFAULT_LIFETIMES,
    passphrase: bytes | None = None,
    payloads: Sequence[Path] = (),
    dry_run: bool = False,
    lock_seconds: float = 30,
    report: Report = lambda _: None,
) -> Published:
    """Verify a release directory, copy it into the repository and sign it.

    ``payloads`` are published together with the release. With ``dry_run``, everything is checked
    and nothing is written. Raises :class:`PublishError` if the release or a payload is damaged, if
    the version has other content in the repository, or if another command holds the lock for more
    than ``lock_seconds``.
    """
    report("verifying the release")
    contents, release_targets = verify_release(release)
    name = str(contents.version)
    verified = _verify_payloads(payloads, name, release_targets, report)
    # Locking would create a missing repository.
    with contextlib.nullcontext() if dry_run else _locked(repository, lock_seconds):
        roots = keys.roots(keys_dir)
        state = _load(repository, roots)
        targets = _next(Targets, state)
        withdrawn = _withdrawn(targets)
        existing = targets.targets.get(f"{name}/{MANIFEST}")
        published_digest = existing.hashes["sha256"] if existing else withdrawn.get(name)
        if published_digest not in (None, release_targets[MANIFEST].hashes["sha256"]):
            raise PublishError(
                f"cannot publish {name}: {repository} has this version with different content",
                hint="Published versions cannot change. Build the release with a new version.",
                code=TAKEN_EXIT,
            )
        new_payloads = _new_payloads(verified, name, targets.targets, repository)
        additions = dict(new_payloads)
        if existing is None:
            additions = {
                release / file: target for file, target in release_targets.items()
            } | additions
        if additions:
            targets.targets |= {target.path: target for target in additions.values()}
            _set_withdrawn(targets, {k: v for k, v in withdrawn.items() if k != name})
            metadata = _sign_all(targets, state, roots, keys_dir, now, lifetimes, passphrase)
            if not dry_run:
                atomic.sweep(repository)
                for source, target in additions.items():
                    report(f"copying {source.name}")
                    _copy(source, target, repository)
                report("writing the metadata")
                _write_metadata(repository, metadata)
        return Published(
            name,
            {file: target.length for file, target in release_targets.items()},
            existing is None,
            contents.channels,
            {target.path.partition("/")[2]: target.length for target in new_payloads.values()},
        )


def resign(
    repository: Path,
    keys_dir: Path,
    now: datetime,
    *,
    lifetimes: Lifetimes = DEFAULT_LIFETIMES,
    passphrase: bytes | None = None,
    withdraw: str | None = None,
) -> None:
    """Renew all signatures, and add new roots to the repository.

    The version ``withdraw`` is removed from the signed metadata, so that machines no longer install
    it. Its files stay on disk for downloads that are in progress.
    """
    with _locked(repository, must_exist=True):
        roots = keys.roots(keys_dir)
        state = _current(repository, roots)
        targets = _next(Targets, state)
        if withdraw is not None:
            if f"{withdraw}/{MANIFEST}" not in targets.targets:
                raise _unknown_version(withdraw, targets, repository)
            digest = targets.targets[f"{withdraw}/{MANIFEST}"].hashes["sha256"]
            _set_withdrawn(targets, {**_withdrawn(targets), withdraw: digest})
            for path in [path for path in targets.targets if _version_of(path) == withdraw]:
                del targets.targets[path]
        metadata = _sign_all(targets, state, roots, keys_dir, now, lifetimes, passphrase)
        _write_metadata(repository, metadata)
    for extension in _extensions(repository):
        published = {listed.version for listed in list_versions(extension)}
        resign(
            extension,
            keys_dir,
            now,
            lifetimes=lifetimes,
            passphrase=passphrase,
            withdraw=withdraw if withdraw in published else None,
        )


def refresh(
    repository: Path,
    online_keys: Path,
    now: datetime,
    *,
    lifetimes: Lifetimes = DEFAULT_LIFETIMES,
    force: bool = True,
    lock_seconds: float = 30,
) -> Signatures:
    """Renew the snapshot and timestamp signatures with the online keys.

    Without ``force``, only signatures past half their lifetime are renewed.
    """
    with _locked(repository, lock_seconds, must_exist=True):
        state = _current(repository)
        signer = _Signer(online_keys, keys.ONLINE, [state.root], now, lifetimes)
        timestamp = _next(Timestamp, state)
        if force or state.snapshot.expires - now <= lifetimes.snapshot / 2:
            timestamp.snapshot_meta = signer.sign(_next(Snapshot, state))
        if signer.files or state.timestamp.expires - now <= lifetimes.timestamp / 2:
            signer.sign(timestamp)
        _write_metadata(repository, signer.files)
    for extension in _extensions(repository):
        refresh(extension, online_keys, now, lifetimes=lifetimes, force=force)
    return signatures(repository)


def _extensions(repository: Path) -> list[Path]:
    """Return the repositories of extensions, which have the same keys."""
    return [path.parent for path in sorted(repository.glob(f"{EXTENSIONS}/*/metadata"))]


def list_versions(repository: Path) -> list[Listed]:
    """Return all versions in the repository, including withdrawn ones, the oldest first."""
    targets = _current(repository).targets
    sizes, payloads = Counter[str](), defaultdict[str, list[Payload]](list)
    for path, target in targets.targets.items():
        if path.endswith(".payload"):
            payloads[_version_of(path)].append(_payload(target))
        else:
            sizes[_version_of(path)] += target.length
    listed = [Listed(name, 0, withdrawn=True) for name in _withdrawn(targets)]
    for name, size in sizes.items():
        # The full payload, then the deltas, from the newest source to the oldest.
        ordered = sorted(
            payloads[name],
            key=lambda payload: (not payload.source, version.parse(payload.origin or "0.0.0")),
            reverse=True,
        )
        listed.append(Listed(name, size, withdrawn=False, payloads=tuple(ordered)))
    return sorted(listed, key=lambda each: version.parse(each.version))


def signatures(repository: Path) -> Signatures:
    """Return the expiry dates of the repository's signatures."""
    state = _current(repository)
    return Signatures(
        state.root.expires,
        state.targets.expires,
        state.snapshot.expires,
        state.timestamp.expires,
    )


def verify_release(release: Path) -> tuple[Manifest, dict[str, TargetFile]]:
    """Check a release directory against its manifest, and return the targets to publish."""
    path = release / MANIFEST
    try:
        data = path.read_bytes()
        contents = manifest.load(data)
    except OSError as error:
        raise PublishError(
            f"cannot read {path}: {error.strerror}",
            hint="Pass the directory that `proa build --out` wrote.",
            code=RELEASE_EXIT,
        ) from None
    except ManifestError as error:
        raise PublishError(f"{path}: {error}", code=RELEASE_EXIT) from None
    targets = {MANIFEST: _target(contents.version, MANIFEST, atomic.digest(path))}
    installer = (BOOT,) if BOOT in contents.files else ()  # extensions have none
    for name in (*PAYLOAD_FILES, *installer):
        if (expected := contents.files.get(name)) is None:
            raise PublishError(
                f"the release is incomplete: {path} does not list {name}", code=RELEASE_EXIT
            )
        try:
            digest = atomic.digest(release / name)
        except OSError as error:
            raise PublishError(
                f"cannot read {release / name}: {error.strerror}", code=RELEASE_EXIT
            ) from None
        if (digest.size, digest.sha256) != (expected.size, expected.sha256):
            raise PublishError(
                f"{release / name} does not match the manifest: it has {digest.size} bytes and "
                f"sha256 {digest.sha256[:12]}… instead of {expected.size} bytes and "
                f"{expected.sha256[:12]}…",
                hint="The file was modified after the build. Build the release again.",
                code=RELEASE_EXIT,
            )
        targets[name] = _target(contents.version, name, digest)
    return contents, targets


def find_release(repository: Path, name: str, directory: Path) -> Path:
    """Fill ``directory`` with links to the files of the published release ``name``.

    It then has the manifest and the files that machines install, like a directory of
    ``proa build``. Raises :class:`PublishError` if a file is missing or damaged.
    """
    targets = _current(repository).targets
    directory.mkdir(parents=True, exist_ok=True)
    for file in (MANIFEST, *PAYLOAD_FILES):
        target = targets.targets.get(f"{name}/{file}")
        if target is None:
            raise _unknown_version(name, targets, repository)
        path = _path(repository, target).absolute()
        try:
            sha256 = atomic.digest(path).sha256
        except OSError as error:
            raise _damaged(path, str(error.strerror)) from None
        if sha256 != target.hashes["sha256"]:
            raise _damaged(path, "its content does not match the signed sha256")
        (directory / file).symlink_to(path)
    return directory


def _unknown_version(name: str, targets: Targets, repository: Path) -> PublishError:
    versions = sorted({_version_of(path) for path in targets.targets}, key=version.parse)
    hint = (
        f"Published versions: {', '.join(versions)}." if versions else "Publish it: `proa publish`."
    )
    return PublishError(f"{repository} has no version {name}", hint=hint, code=UNKNOWN_EXIT)


# --- Targets ------------------------------------------------------------------------------------


def _version_of(path: str) -> str:
    return path.partition("/")[0]


def _path(repository: Path, target: TargetFile) -> Path:
    """Return the file of a target in the repository."""
    name, _, file = target.path.partition("/")
    return repository / "targets" / name / f"{target.hashes['sha256']}.{file}"


def _withdrawn(targets: Targets) -> dict[str, str]:
    """Return the withdrawn versions with the sha256 of their manifests."""
    return dict(targets.unrecognized_fields.get(WITHDRAWN, {}))


def _set_withdrawn(targets: Targets, withdrawn: Mapping[str, str]) -> None:
    targets.unrecognized_fields.pop(WITHDRAWN, None)
    if withdrawn:
        targets.unrecognized_fields[WITHDRAWN] = withdrawn


def _target(release: version.Version, name: str, digest: atomic.Digest) -> TargetFile:
    # Omaha clients expect sha1. It cannot be in ``hashes``, whose first entry names the file.
    return TargetFile(
        digest.size,
        {"sha256": digest.sha256},
        f"{release}/{name}",
        {"custom": {"sha1": digest.sha1}},
    )


def _payload_target(
    path: str, payload: PayloadFile, digest: atomic.Digest, origin: str
) -> TargetFile:
    """Return the target of a payload.

    Its ``custom`` object has what machines need to choose a payload: length and hash of the head,
    the required decoder, root hash and version of the source ("" for a full payload), and the
    temporary disk space in bytes.
    """
    head = {"length": payload.head_length, "sha256": payload.head_sha256}
    details = {
        "head": head,
        "encoder": payload.head.encoder,
        "source": payload.source,
        "from": origin,
        "scratch": payload.head.scratch,
    }
    return TargetFile(digest.size, {"sha256": digest.sha256}, path, {"custom": {"proa": details}})


def _payload(target: TargetFile) -> Payload:
    details = target.unrecognized_fields["custom"]["proa"]
    name = target.path.partition("/")[2]
    return Payload(name, target.length, details["source"], details["from"], details["encoder"])


def _verify_payloads(
    payloads: Sequence[Path], name: str, release: Mapping[str, TargetFile], report: Report
) -> list[tuple[PayloadFile, atomic.Digest]]:
    """Verify that payloads are intact and produce the files of ``release``, version ``name``."""
    verified = []
    for path in payloads:
        report(f"verifying {path.name}")
        payload = payload_file.open_payload(path)
        for file, size, sha256 in payload_file.list_files(payload.head):
            if (size, sha256) != (release[file].length, release[file].hashes["sha256"]):
                raise PublishError(
                    f"{path} does not belong to {name}: it produces a different {file}",
                    hint="Publish it with the release that it was made for.",
                    code=PAYLOAD_EXIT,
                )
        payload_file.check_blobs(payload)
        verified.append((payload, atomic.digest(path)))
    return verified


def _new_payloads(
    offered: Sequence[tuple[PayloadFile, atomic.Digest]],
    name: str,
    targets: Mapping[str, TargetFile],
    repository: Path,
) -> dict[Path, TargetFile]:
    """Return the payloads that the repository does not have yet, with their new targets."""
    versions = _root_hashes(repository, targets) if offered else {}
    new_targets = {}
    for payload, digest in offered:
        path = f"{name}/{payload.name}"
        existing = targets.get(path)
        if existing and existing.hashes["sha256"] == digest.sha256:
            continue
        # If the source was withdrawn, its version is known only from the old target.
        before = _payload(existing).origin if existing else ""
        origin = versions.get(payload.source, before)
        new_targets[payload.path] = _payload_target(path, payload, digest, origin)
    return new_targets


def _root_hashes(repository: Path, targets: Mapping[str, TargetFile]) -> dict[str, str]:
    """Return the published versions by verity root hash."""
    versions = {}
    for path, target in targets.items():
        if path.endswith(f"/{MANIFEST}"):
            file = _path(repository, target)
            try:
                versions[manifest.load(file.read_bytes()).root_hash] = _version_of(path)
            except (OSError, ManifestError) as error:
                raise _damaged(file, str(error)) from None
    return versions


# --- Signing ------------------------------------------------------------------------------------


def _next(kind: type[_Role], state: _State | None) -> _Role:
    """Return a copy of the current metadata with the next version number, or the first metadata."""
    if state is None:
        return kind()
    signed: _Role = copy.deepcopy(getattr(state, kind.type))
    signed.version += 1
    return signed


class _Signer:
    """Signs metadata, and collects the ``files`` to write, as pairs of a name and the content."""

    def __init__(
        self,
        keys_dir: Path,
        roles: Iterable[str],
        accepted_roots: Sequence[Root],
        now: datetime,
        lifetimes: Lifetimes,
        passphrase: bytes | None = None,
    ) -> None:
        self.files: list[tuple[str, bytes]] = []
        self._now, self._lifetimes = now, lifetimes
        self._keys = {
            role: keys.signers(keys_dir, role, accepted_roots, passphrase=passphrase)
            for role in roles
        }

    def sign(self, signed: _Role) -> MetaFile:
        """Sign metadata with a new expiry date, and return the reference for other metadata."""
        role = signed.type
        signed.expires = keys.expiry(self._now, getattr(self._lifetimes, role))
        data = keys.dump(keys.sign(signed, self._keys[role]))
        number = "" if role == Timestamp.type else f"{signed.version}."
        self.files.append((f"{number}{role}.json", data))
        return MetaFile.from_data(signed.version, data, ["sha256"])


def _sign_all(
    targets: Targets,
    state: _State | None,
    roots: Sequence[Metadata[Root]],
    keys_dir: Path,
    now: datetime,
    lifetimes: Lifetimes,
    passphrase: bytes | None,
) -> list[tuple[str, bytes]]:
    """Return the metadata files that publish ``targets``, in the order to write them."""
    newest = roots[-1].signed
    if newest.expires <= now:
        raise keys.KeysError(
            f"cannot sign: the root in {keys_dir} expired on {newest.expires:%Y-%m-%d}",
            hint="Renew it with `proa keys renew`.",
        )
    # After a rotation, the published root and the new ones accept the signatures.
    accepted = roots[state.root.version - 1 :] if state else roots[-1:]
    roles = (Targets.type, *keys.ONLINE)
    accepted_roots = [root.signed for root in accepted]
    signer = _Signer(keys_dir, roles, accepted_roots, now, lifetimes, passphrase)
    snapshot = _next(Snapshot, state)
    snapshot.meta = {"targets.json": signer.sign(targets)}
    timestamp = _next(Timestamp, state)
    timestamp.snapshot_meta = signer.sign(snapshot)
    signer.sign(timestamp)
    new_roots = [
        (f"{root.signed.version}.root.json", keys.dump(root))
        for root in roots[state.root.version if state else 0 :]
    ]
    return [*signer.files, *new_roots] if state else [*new_roots, *signer.files]


# --- Reading and writing ------------------------------------------------------------------------


@contextlib.contextmanager
def _locked(repository: Path, seconds: float = 30, *, must_exist: bool = False) -> Iterator[None]:
    # Locking creates the directory.
    if must_exist and not (repository / "metadata").is_dir():
        raise _missing(repository)
    busy = PublishError(
        f"another command is changing {repository}",
        hint="Retry when it has finished. Nothing was changed.",
        code=LOCKED_EXIT,
    )
    try:
        with atomic.lock(repository / ".lock", seconds=seconds, busy=lambda: busy):
            yield
    except OSError as error:
        raise PublishError(
            f"cannot write {repository}: {error.strerror or error}",
            hint="Fix the cause and repeat the command. The repository is unchanged.",
            code=WRITE_EXIT,
        ) from None


def _load(repository: Path, trusted: Sequence[Metadata[Root]] | None) -> _State | None:
    """Read and verify the current metadata. Return None if nothing was published yet.

    The repository's roots must match those in ``trusted``, if given.
    """
    folder = repository / "metadata"
    root: Root | None = None
    while (path := folder / f"{root.version + 1 if root else 1}.root.json").exists():
        root = keys.load_root(path, root).signed
        if trusted is not None and (
            len(trusted) < root.version or trusted[root.version - 1].signed != root
        ):
            raise PublishError(
                f"{repository} was created with other keys: root {root.version} does not match",
                hint="Pass the keys that it was created with (--keys), or choose another --repo.",
                code=REPOSITORY_EXIT,
            )
    if not (folder / "timestamp.json").exists():
        return None
    if root is None:
        raise _damaged(folder / "1.root.json", "it is missing")
    # After an interrupted rotation, signatures can be from the new root, which is not published.
    roots = [root] if trusted is None else [root, trusted[-1].signed]
    timestamp = _read(folder / "timestamp.json", Timestamp, roots)
    number = timestamp.snapshot_meta.version
    snapshot = _read(folder / f"{number}.snapshot.json", Snapshot, roots)
    number = snapshot.meta["targets.json"].version
    targets = _read(folder / f"{number}.targets.json", Targets, roots)
    return _State(root, targets, snapshot, timestamp)


def _read(path: Path, kind: type[_Role], roots: Sequence[Root]) -> _Role:
    try:
        metadata = Metadata[_Role].from_bytes(path.read_bytes())
    except (OSError, TufError) as error:
        raise _damaged(path, str(error)) from None
    if not isinstance(metadata.signed, kind):
        raise _damaged(path, f"it is not {kind.type} metadata")
    for root in roots:
        with contextlib.suppress(TufError):
            root.verify_delegate(kind.type, metadata.signed_bytes, metadata.signatures)
            return metadata.signed
    raise _damaged(path, "it is not signed by the keys in the root")


def _damaged(path: Path, reason: str) -> PublishError:
    return PublishError(
        f"cannot use {path}: {reason}",
        hint="Restore the repository from a backup. Nothing was changed.",
        code=REPOSITORY_EXIT,
    )


def _current(repository: Path, trusted: Sequence[Metadata[Root]] | None = None) -> _State:
    if (state := _load(repository, trusted)) is None:
        raise _missing(repository)
    return state


def _missing(repository: Path) -> PublishError:
    return PublishError(
        f"there is no repository in {repository}",
        hint="Create one with `proa publish RELEASE --repo DIR`, or set its path with --repo.",
        code=REPOSITORY_EXIT,
    )


def _write_metadata(repository: Path, files: Sequence[tuple[str, bytes]]) -> None:
    folder = repository / "metadata"
    folder.mkdir(parents=True, exist_ok=True)
    for name, data in files:
        atomic.write(folder / name, data)


def _copy(source: Path, target: TargetFile, repository: Path) -> None:
    """Copy a file into the repository, unless an interrupted publish already did."""
    expected = target.hashes["sha256"]
    path = _path(repository, target)
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.exists() and atomic.digest(path).sha256 == expected:
        return

    def accept(copied: atomic.Digest) -> None:
        if copied.sha256 != expected:
            raise PublishError(
                f"{source} changed while it was being published",
                hint="Stop what writes to it, and publish again. Nothing was published.",
                code=RELEASE_EXIT,
            )

    atomic.copy(source, path, accept=accept)
