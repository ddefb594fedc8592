"""Add the files of a recipe to a lock, and put them into the store."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from proa.factory import atomic, digest
from proa.factory.debian import download, store
from proa.factory.debian.lock import Lock, LockedFile
from proa.factory.debian.resolve import Request
from proa.factory.recipe_files import SourceFile
from proa.factory.upstream import fetch, kubernetes
from proa.factory.upstream.kubernetes import SeriesFile
from proa.progress import Report
from proa.wire.architecture import Architecture
from proa.wire.debian import order
from proa.wire.errors import ErrorKind, UserError


def for_debian(request: Request, files: Collection[SourceFile]) -> Request:
    """Return a request without the rules for the versions of these files."""
    names = {file.series.name for file in files if isinstance(file, SeriesFile)}
    only = request.only and tuple(source for source in request.only if source not in names)
    holds = {source: version for source, version in request.holds.items() if source not in names}
    return dataclasses.replace(request, only=only, holds=holds)


def find(locked: Sequence[LockedFile], file: SourceFile, target: Architecture) -> LockedFile | None:
    """Return the entry of a lock for a file of the recipe."""
    source = file.source_for(target)
    for entry in locked:
        if isinstance(file, SeriesFile):
            is_same_url = entry.origin == source.replace("{version}", entry.version)
            if is_same_url and entry.source == file.series.name:
                return entry
        elif (entry.origin, entry.sha256) == (source, file.sha256.get(target.name)):
            return entry
    return None


class FileLocker:
    """Locks ``files`` for the architectures ``targets``, with the store ``directory``."""

    def __init__(
        self,
        files: Sequence[SourceFile],
        targets: Sequence[Architecture],
        directory: Path,
        report: Report,
    ) -> None:
        self._files = files
        self._targets = targets
        self._store = directory
        self._report = report

    def add(self, content: Lock, request: Request, texts: fetch.Texts) -> Lock:
        """Return a lock with the files. Their versions follow the rules of ``request``."""
        if not self._files:
            return content
        versions = self._choose_versions(request, texts)
        old = request.old.parts if request.old else {}
        parts = content.parts
        with store.opened(self._store):
            for target in self._targets:
                before = old[target.name].files if target.name in old else ()
                entries = (
                    self._lock(file, target, before, versions, texts) for file in self._files
                )
                parts[target.name] = dataclasses.replace(
                    parts[target.name], files=tuple(dict.fromkeys(entries))
                )
            own = parts.pop(content.architecture)
            whole = dataclasses.replace(own, holds=request.holds, foreign=parts)
            store.keep(self._store, whole)
        return whole

    def provide(self, content: Lock) -> None:
        """Put the files of a lock that fits the recipe into the store."""
        with store.opened(self._store):
            for target in self._targets:
                for file in self._files:
                    if entry := find(content.parts[target.name].files, file, target):
                        self._fill(file, target, entry.origin, entry.sha256)

    def _choose_versions(self, request: Request, texts: fetch.Texts) -> dict[str, str]:
        """Return the version of each series. It is the same for all architectures."""
        old = {file.source: file.version for file in request.old.all_files} if request.old else {}
        examples = {file.series: file for file in self._files if isinstance(file, SeriesFile)}
        versions = {}
        for series, file in examples.items():
            name = series.name
            if name in request.holds:
                versions[name] = request.holds[name]
            elif name in old and not request.updates(name):
                versions[name] = old[name]
            else:
                self._report(f"looking for releases of {name}")
                newest = kubernetes.newest(series, file.source_for(self._targets[0]), texts)
                versions[name] = max(newest, old.get(name, newest), key=order)
            if not series.has(versions[name]):
                message = f"cannot hold {name} at {versions[name]}: it is no patch release of it"
                raise UserError(
                    message, hint=f"write it like {series.minor}.1", kind=ErrorKind.HOLD
                )
        return versions

    def _lock(
        self,
        file: SourceFile,
        target: Architecture,
        before: Sequence[LockedFile],
        versions: Mapping[str, str],
        texts: fetch.Texts,
    ) -> LockedFile:
        origin = file.source_for(target)
        source = ""
        version = ""
        sha256 = file.sha256.get(target.name, "")
        if isinstance(file, SeriesFile):
            source = file.series.name
            version = versions[source]
            origin = origin.replace("{version}", version)
            hashes = {entry.origin: entry.sha256 for entry in before}
            sha256 = hashes.get(origin) or file.series.project.checksum(origin, texts)
            if not sha256:
                message = f"{file.series.project.mirrored(origin)} has no checksum"
                raise UserError(message, hint="check the holds of the recipe", kind=ErrorKind.HOLD)
        elif not sha256:
            lacking = f"{origin} is not a file" if file.directory else "its sha256 is missing"
            raise UserError(f"cannot add {file.path} for {target.name}: {lacking}")
        size = self._fill(file, target, origin, sha256).stat().st_size
        return LockedFile(origin, sha256, size, source, version, target.name)

    def _fill(self, file: SourceFile, target: Architecture, origin: str, sha256: str) -> Path:
        """Verify a file in the store, and add it if it is missing or damaged."""
        kept = store.file_path(self._store, sha256)
        if kept.exists() and digest.of_file(kept) == sha256:
            return kept
        if local := file.local_file(target):

            def check(copied: atomic.Digest) -> None:
                if copied.sha256 != sha256:
                    raise UserError(f"{local} has changed during the build", hint="try again")

            atomic.copy(local, kept, accept=check)
            return kept
        url = file.series.project.mirrored(origin) if isinstance(file, SeriesFile) else origin
        try:
            fetch.file(url, sha256, kept, self._report)
        except fetch.NotFound as error:
            hint = f"correct the recipe, or copy {self._store} from a computer that has the file"
            raise download.Gone(error.message, hint=hint) from None
        return kept
