"""Read the current metadata of a repository, without a lock and without checking signatures."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from proa import paths
from proa.wire import layout, removed
from proa.wire.errors import ErrorKind, UserError
from proa.wire.layout import TIMESTAMP as TIMESTAMP
from proa.wire.manifest import EXTENSIONS

REPAIR = "Check its disk and its permissions, or restore it from a backup."


class Unreadable(UserError):
    """The repository cannot be read now. That never means that it is empty."""

    def __init__(self, repository: Path, cause: Exception | str, hint: str) -> None:
        if isinstance(cause, OSError):
            why = f"{cause.filename}: {cause.strerror}" if cause.filename else cause.strerror
        else:
            why = cause if isinstance(cause, str) else repr(cause)
        message = f"cannot read the repository {repository}: {why}"
        super().__init__(message, hint=hint, kind=ErrorKind.REPOSITORY)


@dataclass(frozen=True)
class Current:
    """A consistent state of a repository."""

    directory: Path
    files: Mapping[str, bytes]
    """The content of its metadata files, by name."""
    signed: Mapping[str, Any]
    """The signed part of those files, by role."""

    @property
    def targets(self) -> Mapping[str, Any]:
        """Return the published files by their path, ``VERSION/FILE``."""
        targets: Mapping[str, Any] = self.signed["targets"]["targets"]
        return targets

    @property
    def withdrawn(self) -> Mapping[str, str]:
        """Return the withdrawn versions with the sha256 of their manifests."""
        withdrawn: Mapping[str, str] = self.signed["targets"].get("x-proa-withdrawn", {})
        return withdrawn

    @property
    def retired(self) -> Mapping[str, str]:
        """Return the withdrawn and the removed versions with the sha256 of their manifests."""
        return {**removed.load(self.signed["targets"]), **self.withdrawn}

    def file(self, path: str, sha256: str = "") -> Path:
        """Return the file of a target. For a retired one, pass its ``sha256``."""
        version, _, name = path.partition("/")
        sha256 = sha256 or self.targets[path]["hashes"]["sha256"]
        return self.directory / "targets" / version / f"{sha256}.{name}"

    def lost(self, version: str = "") -> list[str]:
        """Return the targets of one or all versions whose files are missing or incomplete."""
        prefix = f"{version}/" if version else ""
        try:
            return [
                path
                for path, target in self.targets.items()
                if path.startswith(prefix) and size_of(self.file(path)) != target["length"]
            ]
        except OSError as error:
            raise Unreadable(self.directory, error, REPAIR) from None


def size_of(path: Path) -> int | None:
    """Return the size of a file, or None if it does not exist. Other errors are raised."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return None


def children(directory: Path) -> list[Path]:
    """Return what a directory contains, if it exists. Unlike ``glob``, this hides no error."""
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError:
        return []


def extensions(repository: Path) -> list[str]:
    """Return the names of the published extensions."""
    try:
        return [
            path.name
            for path in children(repository / EXTENSIONS)
            if paths.is_dir(path) and size_of(path / "metadata" / TIMESTAMP) is not None
        ]
    except OSError as error:
        raise Unreadable(repository, error, REPAIR) from None


def parts(repository: Path) -> dict[str, Current]:
    """Return the state of the system's repository, as "", and that of each extension by name."""
    # In this order, no release lacks its extensions, because they are published before it.
    by_name = {"": read(repository)}
    by_name |= {name: read(repository / EXTENSIONS / name) for name in extensions(repository)}
    return {name: current for name, current in by_name.items() if current}


def read(directory: Path) -> Current | None:
    """Return the state of a repository, or None if nothing is published."""
    folder = directory / "metadata"
    try:
        if size_of(folder / TIMESTAMP) is None:
            return None
        while True:
            roots = _roots(folder)
            files, signed = _follow_timestamp(folder)
            if roots == _roots(folder):  # otherwise, a key was replaced in between
                signed["root"] = json.loads(roots[f"{len(roots)}.root.json"])["signed"]
                return Current(directory, roots | files, signed)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise Unreadable(directory, error, REPAIR) from None


def _roots(folder: Path) -> dict[str, bytes]:
    roots: dict[str, bytes] = {}
    while size_of(path := folder / f"{len(roots) + 1}.root.json") is not None:
        roots[path.name] = path.read_bytes()
    return roots


def _follow_timestamp(folder: Path) -> tuple[dict[str, bytes], dict[str, Any]]:
    """Return the current files by name, and their signed parts by role."""
    files: dict[str, bytes] = {}

    def read_file(name: str) -> bytes:
        files[name] = (folder / name).read_bytes()
        return files[name]

    signed = layout.follow_timestamp(read_file)
    return files, signed
