"""Download a published release into a directory like that of ``proa build``."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tuf.api.metadata import Targets

from proa import file_locks, paths
from proa.factory import atomic, cache, publish
from proa.factory.image import assemble
from proa.factory.signing import builder, keys, retention
from proa.factory.signing.errors import PublishError
from proa.factory.signing.storage import load_state
from proa.factory.signing.targets import OPTIONAL_FILES, variant_directory, withdrawn_versions
from proa.progress import Report
from proa.release.transfer.mirror import Counter, fetch_metadata, matches, prefix
from proa.release.transfer.transport import Transport
from proa.wire import manifest, removed, variant
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES, Manifest


@dataclass(frozen=True)
class Source:
    """A repository with its ``name`` for messages, and the key directory with its roots."""

    name: str
    link: Transport
    extensions: tuple[str, ...]
    keys_dir: Path


@dataclass(frozen=True)
class Fetched:
    """A downloaded release. ``files`` has the size of each of its own files by name."""

    version: str
    withdrawn: bool
    files: dict[str, int]
    extensions: tuple[str, ...]
    variants: tuple[str, ...]


@dataclass(frozen=True)
class _Part:
    """The system, its ``other`` variant or an extension. ``data`` is its verified manifest."""

    extension: str
    data: bytes
    manifest: Manifest
    withdrawn: bool
    other: str = ""


def fetch(source: Source, version: str, out: Path, cache_dir: Path, report: Report) -> Fetched:
    """Write the release to ``out``, which appears when it is complete."""
    report("verifying the signatures")
    if (system := _find(source, "", version, cache_dir)) is None:
        message = f"{source.name} has no version {version}"
        raise PublishError(
            message, hint="`proa repo list` shows the versions.", kind=ErrorKind.NOT_FOUND
        )
    parts = (_find(source, name, version, cache_dir) for name in source.extensions)
    extensions = [part for part in parts if part]
    variants = [system, *(_other(source, system, name) for name in system.manifest.variants)]
    # The next attempt continues in this directory. Builds remove it after a day.
    work = cache_dir / f"work-fetch-{hashlib.sha256(system.data).hexdigest()[:16]}"
    with file_locks.held(cache_dir / "fetch.lock"):
        for part in (*variants, *extensions):
            directory = variant_directory(publish.part(work, part.extension), part.other)
            _download(source, part, directory, report)
        report("making the disk image")
        for part in variants:
            assemble.complete(variant_directory(work, part.other), part.manifest)
        atomic.sweep(work)
        files = {
            file.name: file.stat().st_size for file in sorted(work.iterdir()) if paths.is_file(file)
        }
        atomic.move_directory(work, out)
        cache.remove(work)
    names = tuple(part.extension for part in extensions)
    built = tuple(part.manifest.variant for part in variants)
    return Fetched(version, system.withdrawn, files, names, built)


def read(link: Transport, extension: str, version: str, sha256: str, name: str) -> bytes | None:
    """Return a small file of a release, or None if it is missing or does not match."""
    data = link.read(_path(extension, version, sha256, name))
    return data if data is not None and hashlib.sha256(data).hexdigest() == sha256 else None


def _find(source: Source, extension: str, version: str, cache_dir: Path) -> _Part | None:
    targets = _targets(source, extension, cache_dir)
    if (sha256 := retention.known(targets).get(version)) is None:
        return None
    if version in removed.load(targets.unrecognized_fields):
        message = f"{version} was removed from {source.name} to free disk space"
        raise PublishError(message, hint="Choose another version.", kind=ErrorKind.NOT_FOUND)
    if (data := read(source.link, extension, version, sha256, MANIFEST)) is None:
        raise _lost(source, extension, version, MANIFEST, version in withdrawn_versions(targets))
    return _Part(extension, data, manifest.load(data), version in withdrawn_versions(targets))


def _other(source: Source, system: _Part, name: str) -> _Part:
    version = str(system.manifest.version)
    file = variant.file_name(name, MANIFEST)
    if (
        data := read(source.link, "", version, system.manifest.variants[name].sha256, file)
    ) is None:
        raise _lost(source, "", version, file, system.withdrawn)
    return _Part("", data, manifest.load(data), system.withdrawn, name)


def _targets(source: Source, extension: str, cache_dir: Path) -> Targets:
    folder = f"{prefix(extension)}metadata"
    builder.follow_roots(source.keys_dir, lambda name: source.link.read(f"{folder}/{name}"))
    roots = keys.roots(source.keys_dir)
    with cache.scratch(cache_dir) as scratch:
        fetch_metadata(source.link, extension, scratch / "metadata", len(roots))
        try:
            state = load_state(scratch, roots)
        except UserError as error:
            error.message = error.message.replace(str(scratch), source.name)
            error.hint = "Pass the keys that it was created with, and their newest root (--keys)."
            raise
    return state.targets if state else Targets()


def _names(contents: Manifest) -> Iterable[str]:
    return (name for name in (*PAYLOAD_FILES, *OPTIONAL_FILES) if name in contents.files)


def _download(source: Source, part: _Part, directory: Path, report: Report) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / MANIFEST).write_bytes(part.data)
    version = str(part.manifest.version)
    files = part.manifest.files
    total = sum(files[name].size for name in _names(part.manifest))
    counter = Counter(f"downloading {part.extension or part.other or version}", total, report)
    for name in _names(part.manifest):
        size = files[name].size
        sha256 = files[name].sha256
        if not matches(directory / name, size, sha256):
            published = variant.file_name(part.other, name)
            path = _path(part.extension, version, sha256, published)
            if not source.link.has(path):
                raise _lost(source, part.extension, version, published, part.withdrawn)
            source.link.download(path, directory / name, size, sha256, counter.show)
        counter.finished += size


def _path(extension: str, version: str, sha256: str, name: str) -> str:
    return f"{prefix(extension)}targets/{version}/{sha256}.{name}"


def _lost(source: Source, extension: str, version: str, name: str, withdrawn: bool) -> PublishError:
    file = f"{prefix(extension)}{version}/{name}"
    if withdrawn:
        message = f"{version} was withdrawn, and {source.name} no longer has {file}"
        return PublishError(message, hint="Choose another version.", kind=ErrorKind.NOT_FOUND)
    message = f"{file} is missing or damaged in {source.name}"
    return PublishError(message, hint="Publish the release again.", kind=ErrorKind.REPOSITORY)
