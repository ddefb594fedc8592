"""Keep the releases that wait for the owner's signature.

::

    .waiting/index.json      all entries; replacing it makes a change take effect
    .waiting/files/SHA256    their files

They are in the repository's directory, which all server nodes share, but they are not served.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import pydantic

from proa import file_locks, paths
from proa.server.model import Rules
from proa.server.repository import metadata
from proa.server.repository.metadata import Current, Unreadable
from proa.wire.candidate import Candidate, CandidateFile
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import MANIFEST
from proa.wire.publication import UPLOADS, Upload

_INDEX = ".waiting/index.json"
_FILES = ".waiting/files"


@dataclass(frozen=True)
class WaitingEntry:
    """A candidate, with the name of the token that has submitted it, and its rollout's rules."""

    candidate: Candidate
    since: datetime
    submitted_by: str
    rejected: bool = False
    rules: Rules = field(default_factory=Rules)

    @property
    def manifest(self) -> str:
        """The sha256 of the system's manifest."""
        return self.candidate.part("")[MANIFEST].sha256


@dataclass(frozen=True)
class Waiting:
    """A release that waits for `proa sign`."""

    version: str
    channel: str
    since: datetime
    rejected: bool
    """If so, it stays in the list until another release for the channel replaces it."""
    signed: bool
    """If so, machines can see it. It stays in the list until its rollout has been started."""
    submitted_by: str
    fingerprint: str

    def sentence(self) -> str:
        """Say what the owner has to do."""
        release = f"{self.version} for channel {self.channel}"
        if self.rejected:
            return f"{release} was rejected."
        if self.signed:
            return f"{release} is signed, but has no rollout yet: run `proa sign {self.version}`."
        since = f"{self.since:%Y-%m-%d %H:%M} UTC"
        return f"{release} has waited for your signature since {since}: run `proa sign`."


_ENTRIES = pydantic.TypeAdapter(list[WaitingEntry])


def entries(repository: Path) -> list[WaitingEntry]:
    """Return the entries, the oldest first, except those that can no longer be signed."""
    try:
        stored = _ENTRIES.validate_json((repository / _INDEX).read_bytes())
    except FileNotFoundError:
        return []
    except OSError as error:
        raise Unreadable(repository, error, metadata.REPAIR) from None
    except pydantic.ValidationError:
        hint = "Delete that file, and submit the waiting releases again. Rejections are then lost."
        raise Unreadable(repository, f"{repository / _INDEX} is damaged", hint) from None
    system = metadata.read(repository)
    return [entry for entry in stored if not conflict(system, entry)]


def conflict(system: Current | None, entry: WaitingEntry) -> str:
    """Return why the repository cannot take an entry, or ""."""
    version = entry.candidate.version
    if system and version in system.retired:
        return "was withdrawn" if version in system.withdrawn else "was removed"
    if _published(system, version) not in (None, entry.manifest):
        return "is published with different content"
    return ""


def describe(system: Current | None, entry: WaitingEntry) -> Waiting:
    """Return an entry without its files."""
    candidate = entry.candidate
    is_signed = _published(system, candidate.version) is not None
    return Waiting(
        version=candidate.version,
        channel=candidate.channel,
        since=entry.since,
        rejected=entry.rejected and not is_signed,
        signed=is_signed,
        submitted_by=entry.submitted_by,
        fingerprint=candidate.fingerprint,
    )


def listed(repository: Path) -> list[Waiting]:
    """Return the releases that wait, the oldest first."""
    candidates = entries(repository)
    system = metadata.read(repository) if candidates else None
    return [describe(system, entry) for entry in candidates]


def _published(system: Current | None, version: str) -> str | None:
    target = system.targets.get(f"{version}/{MANIFEST}") if system else None
    return str(target["hashes"]["sha256"]) if target else None


@contextlib.contextmanager
def locked(repository: Path) -> Iterator[None]:
    """Hold the lock that :func:`missing` and :func:`save` need."""
    try:
        (repository / _FILES).mkdir(parents=True, exist_ok=True)
        with file_locks.held((repository / _INDEX).with_name("lock")):
            yield
    except OSError as error:
        raise UserError(
            f"cannot keep the waiting release in {repository}: {error.strerror}",
            hint="Fix the cause and repeat the command.",
            kind=ErrorKind.CANNOT_WRITE,
        ) from None


def missing(repository: Path, candidate: Candidate) -> tuple[Upload, ...]:
    """Return the files of a candidate that have not arrived. Delete those that are damaged."""
    absent = []
    for file in {file.sha256: file for file in candidate.files}.values():
        kept = repository / _FILES / file.sha256
        upload = repository / UPLOADS / file.sha256
        if _is_intact(kept, file):
            continue
        kept.unlink(missing_ok=True)
        if not _is_intact(upload, file):
            if paths.exists(upload) and upload.stat().st_size >= file.size:
                upload.unlink()
            absent.append(Upload(f"{candidate.version}/{file.name}", file.sha256, file.size))
    return tuple(absent)


def _is_intact(path: Path, file: CandidateFile) -> bool:
    if not paths.is_file(path) or path.stat().st_size != file.size:
        return False
    with path.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest() == file.sha256


def documents(repository: Path, candidate: Candidate) -> dict[str, str]:
    """Return the manifests and changelogs of a candidate by sha256, as far as they are here."""
    texts = {}
    for file in (file for file in candidate.files if file.is_document):
        for folder in (UPLOADS, _FILES):
            try:
                with (repository / folder / file.sha256).open("rb") as content:
                    texts[file.sha256] = content.read(file.size).decode(errors="replace")
            except FileNotFoundError:
                continue
            except OSError as error:
                raise Unreadable(repository, error, metadata.REPAIR) from None
    return texts


def keep_files(repository: Path, candidate: Candidate) -> None:
    """Move the uploads of a candidate to where they are not deleted after a day."""
    for sha256 in {file.sha256 for file in candidate.files}:
        if not paths.exists(kept := repository / _FILES / sha256):
            (repository / UPLOADS / sha256).replace(kept)
            _sync(kept)
    _sync(repository / _FILES)


def save(repository: Path, new: Sequence[WaitingEntry]) -> None:
    """Replace all entries, and delete the files that none of them has."""
    index = repository / _INDEX
    temporary = index.with_suffix(".new")
    temporary.write_bytes(_ENTRIES.dump_json(list(new)))
    _sync(temporary)
    temporary.replace(index)
    _sync(index.parent)
    needed = {file.sha256 for entry in new for file in entry.candidate.files}
    for path in (repository / _FILES).iterdir():
        if path.name not in needed:
            path.unlink()


def provide(repository: Path, uploads: Iterable[Upload]) -> bool:
    """Turn kept files into uploads, for a signed draft. Return whether there were any."""
    files = (repository / _FILES / upload.sha256 for upload in uploads)
    existing = [file for file in files if paths.is_file(file)]
    if not existing:
        return False
    with locked(repository):
        (repository / UPLOADS).mkdir(exist_ok=True)
        for kept in filter(paths.exists, existing):
            upload = repository / UPLOADS / kept.name
            upload.unlink(missing_ok=True)
            try:
                upload.hardlink_to(kept)
            except OSError:  # some shared file systems have no links
                shutil.copyfile(kept, upload)
            os.utime(upload)
    return True


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
