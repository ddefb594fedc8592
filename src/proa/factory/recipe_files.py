"""Read the ``files`` of a recipe and of its extensions."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from proa.factory import digest, toml
from proa.wire.architecture import ARCHITECTURES, Architecture
from proa.wire.errors import UserError

_KEYS = ("path", "content", "source", "sha256", "member", "mode")
_SHA256 = re.compile(r"[0-9a-f]{64}")
# The lock and the SBOM are published with each release, so a URL cannot have a password.
_URL = re.compile(r"https?://[^/@\s]+/[!-~]{1,2000}", re.ASCII)

Error = Callable[[str, str], UserError]
"""Returns the error for a key and its problem."""


@dataclass(frozen=True)
class ExtraFile:
    """A file whose text is in the recipe."""

    path: str
    content: str
    mode: int = 0o644


@dataclass(frozen=True)
class SourceFile:
    """A file that comes from a URL or from the build machine."""

    path: str
    source: str
    """A URL or a path. It can contain {architecture} and {machine}."""
    mode: int = 0o644
    member: str = ""
    """The pattern of one file in the source, which is then a tar archive."""
    sha256: Mapping[str, str] = field(default_factory=dict)
    """The hash of the source for each architecture that has one."""
    directory: Path | None = field(default=None, repr=False)
    """Where a path starts. It is None for a URL."""

    def source_for(self, target: Architecture) -> str:
        return fill_in(self.source, target)

    def local_file(self, target: Architecture) -> Path | None:
        return self.directory / self.source_for(target) if self.directory else None


File = ExtraFile | SourceFile


def fill_in(text: str, target: Architecture) -> str:
    """Replace {architecture} by a name such as arm64, and {machine} by one such as aarch64."""
    return text.replace("{architecture}", target.name).replace("{machine}", target.machine)


def read(content: Any, table: str, directory: Path, error: Error) -> tuple[File, ...]:
    """Return the files of the array ``table``, in a recipe that is in ``directory``."""
    if not isinstance(content, list) or not all(isinstance(item, dict) for item in content):
        raise error("", f"write each file as [[{table}]]")
    return tuple(_file(item, directory, error) for item in content)


def _file(item: Mapping[str, Any], directory: Path, error: Error) -> File:
    for key in item:
        if key not in _KEYS:
            raise error(key, toml.unknown("key", key, list(_KEYS)))
    path = _path(item.get("path"), error)
    mode = _mode(item, path, error)
    if "source" not in item:
        for key in sorted({"member", "sha256"} & item.keys()):
            raise error(key, f"needs a source (file {path})")
        if not isinstance(item.get("content"), str):
            raise error("content", f"must be a string (file {path})")
        return ExtraFile(path, item["content"], mode)
    if "content" in item:
        raise error("source", f"cannot be used together with content (file {path})")
    for key in ("source", "member"):
        if key in item and not (
            isinstance(item[key], str) and item[key] and item[key].isprintable()
        ):
            raise error(key, f"must be one line of text (file {path})")
    source = item["source"]
    member = item.get("member", "")
    if "://" in source:
        if not _URL.fullmatch(source):
            raise error("source", f"must be an http or https URL without a password (file {path})")
        return SourceFile(path, source, mode, member, _given_hashes(item, error))
    hashes = _local_hashes(source, directory, error)
    if "sha256" in item and not hashes.items() <= _given_hashes(item, error).items():
        raise error("sha256", f"is not the hash of {source}")
    return SourceFile(path, source, mode, member, hashes, directory)


def _path(path: Any, error: Error) -> str:
    is_inside = isinstance(path, str) and path.startswith(("/usr/", "/etc/"))
    if not is_inside or {"", ".", ".."} & {*path.split("/")[1:]}:
        raise error("path", "must be an absolute path below /usr or /etc")
    if f"{path}/".startswith("/usr/local/"):
        raise error("path", f"{path} would be hidden, because machines mount their own /usr/local")
    return str(path)


def _mode(item: Mapping[str, Any], path: str, error: Error) -> int:
    is_program = "source" in item and path.startswith(("/usr/bin/", "/usr/sbin/"))
    mode = item.get("mode", "0755" if is_program else "0644")
    if not isinstance(mode, str) or not re.fullmatch(r"0?[0-7]{3}", mode):
        raise error("mode", f'must be like "0644", not {mode!r}')
    return int(mode, 8)


def _given_hashes(item: Mapping[str, Any], error: Error) -> dict[str, str]:
    sha256 = item.get("sha256")
    example = 'sha256 = { amd64 = "…", arm64 = "…" }'
    if sha256 is None:
        raise error("source", "needs a sha256; use the one that the file's authors publish")
    if not isinstance(sha256, dict):
        sha256 = dict.fromkeys(ARCHITECTURES, sha256)
    if not sha256 or not sha256.keys() <= ARCHITECTURES.keys():
        raise error("sha256", f"must be a hash, or one for each architecture: {example}")
    hashes = {name: str(value).lower() for name, value in sorted(sha256.items())}
    if not all(map(_SHA256.fullmatch, hashes.values())):
        raise error("sha256", "must have 64 hex digits")
    return hashes


def _local_hashes(source: str, directory: Path, error: Error) -> dict[str, str]:
    """Return the hash of a file for each architecture for which it exists."""
    files = {name: directory / fill_in(source, target) for name, target in ARCHITECTURES.items()}
    try:
        hashes = {file: digest.of_file(file) for file in set(files.values()) if file.is_file()}
    except OSError as failure:
        raise error("source", f"cannot read {failure.filename}: {failure.strerror}") from None
    if not hashes:
        raise error("source", f"{directory / source} is not a file")
    return {name: hashes[file] for name, file in files.items() if file in hashes}
