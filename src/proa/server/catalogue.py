"""The published releases, read from the repository's metadata.

Signatures are not checked here. Machines check them, and reject anything forged.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from proa.wire import back, manifest, removed, variant
from proa.wire.back import WayBack
from proa.wire.errors import UserError
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES, ManifestError

REPOSITORY_EXIT = 8


@dataclass(frozen=True)
class File:
    """A file of a release: name in the repository, size in bytes, hashes in base64."""

    name: str
    size: int
    sha256_b64: str
    sha1_b64: str


@dataclass(frozen=True)
class Release:
    """A published release. ``files`` are the files that a machine installs, ``usr.erofs`` first.

    ``channels`` are the channels that it was built for; empty means any. ``variants`` has the
    default variant first, which the files belong to; :func:`variant.choose` picks a machine's.
    """

    version: str
    architecture: str
    files: tuple[File, ...]
    channels: tuple[str, ...] = ()
    variants: tuple[str, ...] = ()


@dataclass(frozen=True)
class Catalogue:
    """The published releases by version, the withdrawn versions, and the signed ways back."""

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


class Reader:
    """Caches the catalogue of ``repository`` until its ``timestamp.json`` changes."""

    def __init__(self, repository: Path) -> None:
        self.repository = repository
        self._seen: tuple[int, int, int] | None = None
        self._catalogue = Catalogue()

    def read(self) -> Catalogue:
        """Return the current catalogue. It is empty before the first release is published."""
        try:
            info = (self.repository / "metadata" / "timestamp.json").stat()
        except (FileNotFoundError, NotADirectoryError):
            return Catalogue()
        seen = (info.st_ino, info.st_mtime_ns, info.st_size)
        if seen != self._seen:
            self._catalogue = load(self.repository)
            self._seen = seen
        return self._catalogue


def load(repository: Path) -> Catalogue:
    """Read the catalogue from the metadata files, or raise :class:`UserError`."""
    folder = repository / "metadata"
    try:
        timestamp = _signed(folder / "timestamp.json")
        number = timestamp["meta"]["snapshot.json"]["version"]
        snapshot = _signed(folder / f"{number}.snapshot.json")
        number = snapshot["meta"]["targets.json"]["version"]
        targets = _signed(folder / f"{number}.targets.json")
        names = {path.partition("/")[0] for path in targets["targets"]}
        releases = {name: _release(repository, name, targets["targets"]) for name in names}
        withdrawn = frozenset(targets.get("x-proa-withdrawn", {}))
        roles = {"targets": targets, "snapshot": snapshot, "timestamp": timestamp}
        if roots := [int(path.name.partition(".")[0]) for path in folder.glob("[0-9]*.root.json")]:
            roles["root"] = _signed(folder / f"{max(roots)}.root.json")
        expiry = {role: datetime.fromisoformat(one["expires"]) for role, one in roles.items()}
        gone = frozenset(removed.load(targets))
        retired = _retired(repository, removed.load(targets) | targets.get("x-proa-withdrawn", {}))
        return Catalogue(releases, withdrawn, back.load(targets), expiry, gone, retired)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        why = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) else repr(error)
        raise UserError(
            f"cannot read the repository {repository}: {why}",
            hint="Check that --repo is the directory that `proa publish --repo` wrote to.",
            code=REPOSITORY_EXIT,
        ) from None


def load_or_empty(repository: Path) -> Catalogue:
    """Read the catalogue for a command that also works without a repository."""
    try:
        return load(repository)
    except UserError:
        return Catalogue()


def _signed(path: Path) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(path.read_bytes())["signed"]
    return document


def _release(repository: Path, name: str, targets: Mapping[str, Any]) -> Release:
    # usr.erofs comes first: Omaha's postinstall action has the hash of the first file.
    files = tuple(_file(file, targets[f"{name}/{file}"]) for file in (*PAYLOAD_FILES, MANIFEST))
    architecture, channels, default = _manifest(repository / "targets" / name / files[-1].name)
    return Release(name, architecture, files, channels, (default, *variant.others(targets, name)))


def _retired(repository: Path, hashes: Mapping[str, str]) -> dict[str, str]:
    """Return the default variants of those retired versions whose manifests can be read."""
    found = {}
    for name, sha256 in hashes.items():
        with contextlib.suppress(OSError, ValueError):
            found[name] = _manifest(repository / "targets" / name / f"{sha256}.{MANIFEST}")[2]
    return found


def _file(name: str, target: Mapping[str, Any]) -> File:
    sha256 = target["hashes"]["sha256"]
    sha1 = target.get("custom", {}).get("sha1", "")
    return File(f"{sha256}.{name}", target["length"], _base64(sha256), _base64(sha1))


@functools.lru_cache(maxsize=4096)
def _manifest(path: Path) -> tuple[str, tuple[str, ...], str]:
    """Return the architecture, the channels and the default variant of a published release.

    They can be cached, because the manifest's path contains its hash. A whole manifest has 60 kB.
    """
    try:
        contents = manifest.load(path.read_bytes())
        return contents.architecture, contents.channels, contents.variant
    except ManifestError as error:
        raise ValueError(f"{path}: {error}") from None


def _base64(digest: str) -> str:
    return base64.b64encode(bytes.fromhex(digest)).decode()
