"""The published releases, read from the repository's metadata.

Signatures are not checked here. Machines check them, and reject anything forged.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from proa.server.repository import metadata
from proa.server.repository.metadata import TIMESTAMP, Unreadable
from proa.wire import back, layout, manifest, removed, variant
from proa.wire.back import WayBack
from proa.wire.errors import UserError
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES, ManifestError

_ROOT = re.compile(r"([0-9]+)\.root\.json")


@dataclass(frozen=True)
class ReleaseFile:
    """A file of a release: name in the repository, size in bytes, hashes in base64."""

    name: str
    size: int
    sha256_b64: str
    sha1_b64: str


@dataclass(frozen=True)
class Release:
    """A published release."""

    version: str
    architecture: str
    files: tuple[ReleaseFile, ...]
    """The files of the default variant that a machine installs, ``usr.erofs`` first."""
    channels: tuple[str, ...] = ()
    """The channels that it was built for. Empty means any."""
    variants: tuple[str, ...] = ()
    """Its variants, the default one first. :func:`variant.choose` picks a machine's."""
    cannot_sign: bool = False
    """Whether its machines are unable to sign their reports."""


@dataclass(frozen=True)
class Catalogue:
    """The published releases by version, the withdrawn versions, and the signed downgrades."""

    releases: Mapping[str, Release] = field(default_factory=dict)
    withdrawn: frozenset[str] = frozenset()
    ways_back: Mapping[str, WayBack] = field(default_factory=dict)
    expiry: Mapping[str, datetime] = field(default_factory=dict)
    """When the signature of each role expires."""
    removed: frozenset[str] = frozenset()
    """Old versions whose files were deleted to free disk space."""
    retired: Mapping[str, str] = field(default_factory=dict)
    """The default variants of the withdrawn and removed versions. Machines may still run them."""

    @property
    def versions(self) -> frozenset[str]:
        """Return the published, withdrawn and removed versions."""
        return self.withdrawn.union(self.releases, self.removed)

    def default_variant(self, version: str) -> str:
        """Return the default variant of a version, or "" if it is unknown."""
        release = self.releases.get(version)
        return (
            release.variants[0] if release and release.variants else self.retired.get(version, "")
        )

    def absence(self, version: str) -> str:
        """Say why a version is not among the releases."""
        if version in self.removed:
            return "was removed by `proa repo prune`"
        return "was withdrawn" if version in self.withdrawn else "is not published"


class CatalogueReader:
    """Caches the catalogue of ``repository`` until one of its current metadata files changes."""

    def __init__(self, repository: Path) -> None:
        self.repository = repository
        self.is_expected = False
        """Whether the repository is known to have had releases, so that it must exist."""
        self.ignored = ""
        """The last error that :meth:`read_or_last` has ignored."""
        self._cached = _Cached(Catalogue(), {})

    def read(self) -> Catalogue:
        """Return the current catalogue, or raise :class:`Unreadable`.

        It is empty before the first release is published.
        """
        cached = self._cached
        with contextlib.suppress(OSError):  # reading it again finds the cause
            if cached.is_current():
                return cached.catalogue
        if not self.exists():
            return Catalogue()
        cached = _load(self.repository)
        self._cached = cached
        return cached.catalogue

    def read_or_last(self) -> Catalogue:
        """Return the current catalogue, or else the last one, which may be empty."""
        try:
            return self.read()
        except Unreadable as error:
            self.ignored = error.message
            return self._cached.catalogue

    def exists(self) -> bool:
        """Return False before the first publication. Raise :class:`Unreadable` if it is gone."""
        was_expected = self.is_expected
        try:
            is_present = metadata.size_of(self.repository / "metadata" / TIMESTAMP) is not None
        except OSError as error:
            raise Unreadable(self.repository, error, metadata.REPAIR) from None
        if is_present:
            self.is_expected = True
        elif was_expected:
            hint = (
                "Mount its disk, or correct --repo. If it is lost, run `proa restore`, "
                "or publish your releases again."
            )
            raise Unreadable(self.repository, "it had releases, but they are gone", hint)
        return is_present


@dataclass(frozen=True)
class _Cached:
    catalogue: Catalogue
    sources: dict[Path, tuple[int, ...]]
    """The state of each file before it was read."""

    def is_current(self) -> bool:
        states = self.sources.items()
        return bool(states) and all(_state(path) == state for path, state in states)


def _state(path: Path) -> tuple[int, ...]:
    info = path.stat()
    return info.st_ino, info.st_ctime_ns, info.st_mtime_ns, info.st_size


def load(repository: Path) -> Catalogue:
    """Read the catalogue from the metadata files, or raise :class:`Unreadable`."""
    return _load(repository).catalogue


def _load(repository: Path) -> _Cached:
    folder = repository / "metadata"
    sources = {}

    def read_file(name: str) -> bytes:
        sources[folder / name] = _state(folder / name)
        return (folder / name).read_bytes()

    try:
        roles = layout.follow_timestamp(read_file)
        targets = roles["targets"]
        matches = (_ROOT.fullmatch(path.name) for path in folder.iterdir())
        if roots := [int(match[1]) for match in matches if match]:
            roles["root"] = json.loads(read_file(f"{max(roots)}.root.json"))["signed"]
        names = {path.partition("/")[0] for path in targets["targets"]}
        if names:
            sources[repository / "targets"] = _state(repository / "targets")
        withdrawn = targets.get("x-proa-withdrawn", {})
        catalogue = Catalogue(
            releases={name: _release(repository, name, targets["targets"]) for name in names},
            withdrawn=frozenset(withdrawn),
            ways_back=back.load(targets),
            expiry={name: datetime.fromisoformat(role["expires"]) for name, role in roles.items()},
            removed=frozenset(removed.load(targets)),
            retired=_retired(repository, removed.load(targets) | withdrawn),
        )
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        hint = "Check that --repo is the directory that `proa publish --repo` wrote to."
        raise Unreadable(repository, error, hint) from None
    return _Cached(catalogue, sources)


def load_or_empty(repository: Path) -> Catalogue:
    """Read the catalogue for a command that also works without a repository."""
    try:
        return load(repository)
    except UserError:
        return Catalogue()


def _release(repository: Path, name: str, targets: Mapping[str, Any]) -> Release:
    # usr.erofs comes first: Omaha's postinstall action has the hash of the first file.
    files = tuple(_file(file, targets[f"{name}/{file}"]) for file in (*PAYLOAD_FILES, MANIFEST))
    path = repository / "targets" / name / files[-1].name
    architecture, channels, default, cannot_sign = _manifest(path)
    variants = (default, *variant.others(targets, name))
    return Release(name, architecture, files, channels, variants, cannot_sign)


def _retired(repository: Path, hashes: Mapping[str, str]) -> dict[str, str]:
    """Return the default variants of those retired versions whose manifests are intact."""
    retired = {}
    for name, sha256 in hashes.items():
        with contextlib.suppress(FileNotFoundError, ValueError):
            retired[name] = _manifest(repository / "targets" / name / f"{sha256}.{MANIFEST}")[2]
    return retired


def _file(name: str, target: Mapping[str, Any]) -> ReleaseFile:
    sha256 = target["hashes"]["sha256"]
    sha1 = target.get("custom", {}).get("sha1", "")
    return ReleaseFile(f"{sha256}.{name}", target["length"], _base64(sha256), _base64(sha1))


@functools.lru_cache(maxsize=4096)
def _manifest(path: Path) -> tuple[str, tuple[str, ...], str, bool]:
    """Return a release's architecture, channels and default variant, and if it cannot sign.

    They can be cached, because the manifest's path contains its hash. A whole manifest has 60 kB.
    """
    try:
        contents = manifest.load(path.read_bytes())
        return contents.architecture, contents.channels, contents.variant, contents.cannot_sign
    except ManifestError as error:
        raise ValueError(f"{path}: {error}") from None


def _base64(digest: str) -> str:
    return base64.b64encode(bytes.fromhex(digest)).decode()
