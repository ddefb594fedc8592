"""List the releases in a repository, and when its signatures expire."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from proa.server.model import stamp
from proa.server.repository import contents, metadata, waiting
from proa.server.repository.metadata import Current
from proa.server.repository.waiting import Waiting
from proa.wire import back, offers, variant
from proa.wire.back import WayBack
from proa.wire.offers import SignedOffer
from proa.wire.text import printable
from proa.wire.version import parse

_ROLES = ("root", "targets", "snapshot", "timestamp")


@dataclass(frozen=True)
class PublishedPayload:
    """A full payload or a delta."""

    name: str
    size: int
    source: str
    """The root hash that a delta starts from."""
    origin: str
    """The version that a delta starts from."""
    encoder: str


@dataclass(frozen=True)
class PublishedRelease:
    """A published version."""

    version: str
    size: int
    """In bytes, without payloads. It is 0 if the version is withdrawn."""
    withdrawn: bool
    payloads: tuple[PublishedPayload, ...] = ()
    extensions: tuple[str, ...] = ()
    incomplete: bool = False
    """Whether files of it or of its extensions are missing on the disk."""
    other_variants: tuple[str, ...] = ()
    """Those besides the default one. The names of their payloads start with their names."""
    stored_at: str | None = None
    """When this repository got its manifest, by publishing or by a restore."""


@dataclass(frozen=True)
class Listing:
    """The content of a repository."""

    versions: tuple[PublishedRelease, ...]
    """The oldest first."""
    back: dict[str, WayBack]
    """The permissions to downgrade, by the version to leave."""
    expires: dict[str, datetime]
    """The earliest expiry of each role's signatures. It is empty before the first release."""
    extensions: tuple[str, ...] = ()
    """The names of all extensions."""
    removed: tuple[str, ...] = ()
    """Old versions that were removed to free disk space."""
    waiting: tuple[Waiting, ...] = ()
    """The releases that are not signed yet."""
    offers: dict[str, list[SignedOffer]] = field(default_factory=dict)
    """The versions of each channel for machines without an update server, the latest first."""


def read(repository: Path) -> Listing:
    """Return the content of a repository."""
    parts = metadata.parts(repository)
    unsigned = tuple(release for release in waiting.listed(repository) if not release.signed)
    if (system := parts.get("")) is None:
        return Listing((), {}, {}, waiting=unsigned)
    incomplete = {name for part in parts.values() for name in _versions(part.lost())}
    content = {extension: _versions(part.targets) for extension, part in parts.items()}
    versions = [PublishedRelease(name, 0, withdrawn=True) for name in system.withdrawn]
    for name in content.pop(""):
        extensions = tuple(extension for extension, names in content.items() if name in names)
        versions.append(_release(system, name, extensions, name in incomplete))
    return Listing(
        versions=tuple(sorted(versions, key=lambda release: parse(release.version))),
        back=back.load(system.signed["targets"]),
        offers=offers.load(system.signed["targets"]),
        expires={
            role: min(
                datetime.fromisoformat(part.signed[role]["expires"]) for part in parts.values()
            )
            for role in _ROLES
        },
        extensions=tuple(content),
        removed=tuple(sorted(system.retired.keys() - system.withdrawn.keys(), key=parse)),
        waiting=unsigned,
    )


def _versions(paths: Iterable[str]) -> set[str]:
    return {path.partition("/")[0] for path in paths}


def _release(
    system: Current, name: str, extensions: tuple[str, ...], incomplete: bool
) -> PublishedRelease:
    size = 0
    payloads = []
    for path, target in system.targets.items():
        version, _, file = path.partition("/")
        if version == name and file.endswith(".payload"):
            details = (target["custom"]["proa"][key] for key in ("source", "from", "encoder"))
            payloads.append(PublishedPayload(file, target["length"], *details))
        elif version == name:
            size += target["length"]
    # The full payload, then the deltas, from the newest source to the oldest.
    payloads.sort(
        key=lambda payload: (not payload.source, parse(payload.origin or "0.0.0")), reverse=True
    )
    others = tuple(variant.others(system.targets, name))
    return PublishedRelease(
        version=name,
        size=size,
        withdrawn=False,
        payloads=tuple(payloads),
        extensions=extensions,
        incomplete=incomplete,
        other_variants=others,
        stored_at=_stored_at(system, name),
    )


def _stored_at(system: Current, name: str) -> str | None:
    file = contents.manifest_file(system, name)
    try:
        return stamp(datetime.fromtimestamp(file.stat().st_mtime, UTC)) if file else None
    except OSError:  # the release is listed as incomplete
        return None


def lost_files_warning(versions: Sequence[str]) -> str:
    """Return the warning that the files of some releases are missing."""
    return (
        f"warning: the repository lacks files of {printable(', '.join(versions))}\n"
        "  Machines cannot install a release without its files. Publish it again, or withdraw it."
    )
