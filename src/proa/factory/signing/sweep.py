"""Delete the files of a repository that its metadata no longer lists. This needs no key."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

from proa import paths
from proa.factory.signing import retention
from proa.factory.signing.storage import State, current_state, find, locked, target_path
from proa.wire import removed, variant
from proa.wire.manifest import BOOT, EXTENSIONS, PAYLOAD_FILES
from proa.wire.publication import Revision

# How long a file stays after it was replaced. `proa keys revoke-builder` reads old targets.
_KEPT = {"targets": timedelta(days=90), "snapshot": timedelta(days=7)}
_DOWNLOADS = timedelta(days=1)

_TARGET = re.compile(r"[0-9a-f]{64}\.(.+)")


def extensions(repository: Path) -> list[str]:
    """Return the names of the extensions in a repository."""
    timestamps = find(repository, f"{EXTENSIONS}/*/metadata/timestamp.json")
    return sorted(path.parents[1].name for path in timestamps)


def revisions(repository: Path) -> list[Revision]:
    """Return the versions of the targets metadata that are on disk, also those of extensions."""
    return [
        Revision(extension, number, written)
        for extension, part in _parts(repository)
        for number, written in _numbered(part, "targets")
    ]


def sweep(repository: Path, in_use: Collection[str], now: datetime) -> int:
    """Delete what the repository no longer needs, and return its size in bytes.

    Files of the versions ``in_use`` stay, even if a stolen key has removed them from the metadata.
    """
    freed = 0
    for _, part in _parts(repository):
        with locked(part):
            state = current_state(part)
            surplus = [*_unlisted(part, state, in_use, now), *_outdated(part, state, now)]
            for file in surplus:
                freed += file.lstat().st_size
                file.unlink()
            remove_empty(part / "targets")
    return freed


def remove_empty(directory: Path) -> None:
    """Remove the empty directories in ``directory``."""
    for folder in directory.glob("*"):
        with contextlib.suppress(OSError):
            folder.rmdir()


def _parts(repository: Path) -> Iterator[tuple[str, Path]]:
    if paths.exists(repository / "metadata/timestamp.json"):
        yield "", repository
    yield from ((name, repository / EXTENSIONS / name) for name in extensions(repository))


def _numbered(part: Path, role: str) -> list[tuple[int, datetime]]:
    """Return the versions of a role's files in order, with the times when they were written."""
    numbered = []
    for file in find(part, f"metadata/*.{role}.json"):
        with contextlib.suppress(ValueError, FileNotFoundError):
            written = datetime.fromtimestamp(file.stat().st_mtime, UTC)
            numbered.append((int(file.name.partition(".")[0]), written))
    return sorted(numbered)


def _replaced(part: Path, state: State, role: str) -> Iterator[tuple[Path, datetime]]:
    """Yield the earlier files of a role, with the times when they were replaced."""
    for (number, _), (following, replaced) in itertools.pairwise(_numbered(part, role)):
        if following <= getattr(state, role).version:
            yield part / "metadata" / f"{number}.{role}.json", replaced


def _outdated(part: Path, state: State, now: datetime) -> Iterator[Path]:
    for role, kept in _KEPT.items():
        yield from (file for file, at in _replaced(part, state, role) if now - at > kept)


def _unlisted(part: Path, state: State, in_use: Collection[str], now: datetime) -> Iterator[Path]:
    target_paths = {target_path(part, target) for target in state.targets.targets.values()}
    published = retention.published(state.targets)
    retired = retention.retired(state.targets)
    unwanted = removed.load(state.targets.unrecognized_fields)
    downloading = _listed_recently(part, state, now)
    for file in part.glob("targets/*/*"):
        name = file.parent.name
        match = _TARGET.fullmatch(file.name)
        if match is None or file in target_paths:
            continue
        is_record = name in retired and not _is_large(match[1])
        is_needed = name in in_use and name not in published
        if not (is_record or is_needed or (file in downloading and name not in unwanted)):
            yield file


def _listed_recently(part: Path, state: State, now: datetime) -> set[Path]:
    """Return the files that machines may still be downloading."""
    files = set()
    for file, replaced in _replaced(part, state, "targets"):
        if now - replaced <= _DOWNLOADS:
            with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):
                for path, target in json.loads(file.read_bytes())["signed"]["targets"].items():
                    version, _, name = path.partition("/")
                    files.add(part / "targets" / version / f"{target['hashes']['sha256']}.{name}")
    return files


def _is_large(name: str) -> bool:
    return variant.split(name)[1] in (*PAYLOAD_FILES, BOOT) or name.endswith(".payload")
