"""Publish in two steps: describe a release without a private key, and sign it without its files."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

from tuf.api.metadata import TargetFile, Targets

from proa.factory.signing import keys, retention
from proa.factory.signing.errors import PublishError
from proa.factory.signing.signer import DEFAULT_LIFETIMES, next_metadata, sign_all
from proa.factory.signing.storage import load_state, write_metadata
from proa.factory.signing.targets import (
    allow_back,
    file_in,
    unpublished_payloads,
    verify_payloads,
    verify_release,
    withdrawn_versions,
)
from proa.progress import Report
from proa.wire.candidate import Candidate, CandidateFile, PayloadDetails
from proa.wire.errors import ErrorKind
from proa.wire.manifest import MANIFEST, Manifest


def check(release: Path, repository: Path, keys_dir: Path) -> tuple[Manifest, bool]:
    """Verify that a release could be signed. Return its manifest, and whether it is new."""
    contents, files = verify_release(release)
    targets = next_metadata(Targets, load_state(repository, keys.roots(keys_dir)))
    return contents, _is_new(targets, str(contents.version), files[MANIFEST].hashes["sha256"])


def describe(
    release: Path, repository: Path, extension: str, payloads: Sequence[Path], report: Report
) -> dict[CandidateFile, Path]:
    """Verify a release or an extension, and return the files to upload."""
    contents, files = verify_release(release)
    name = str(contents.version)
    targets = next_metadata(Targets, load_state(repository, None))
    verified = verify_payloads(payloads, name, files, report)
    target_by_path = {file_in(release, file): target for file, target in files.items()}
    target_by_path |= unpublished_payloads(verified, name, targets.targets, repository)
    return {_file(extension, target): path for path, target in target_by_path.items()}


def sign(
    candidate: Candidate,
    extension: str,
    repository: Path,
    keys_dir: Path,
    now: datetime,
    *,
    passphrase: bytes | None = None,
    back_until: datetime | None = None,
    dry_run: bool = False,
) -> bool:
    """Write a draft that publishes a part of a candidate. Return False if none is needed."""
    roots = keys.roots(keys_dir)
    files = candidate.part(extension)
    state = load_state(repository, roots)
    targets = next_metadata(Targets, state)
    if _is_new(targets, candidate.version, files[MANIFEST].sha256):
        new = (_target(candidate.version, file) for file in files.values())
        targets.targets |= {target.path: target for target in new}
    elif not back_until:
        return False
    if back_until:
        allow_back(targets, candidate.version, back_until)
    draft = sign_all(
        targets, state, roots, keys_dir, now, DEFAULT_LIFETIMES, passphrase, draft=True
    )
    if not dry_run:
        write_metadata(repository, draft)
    return True


def _is_new(targets: Targets, name: str, manifest_sha256: str) -> bool:
    """Return False if a release is published. Raise an error if its version is taken."""
    existing = targets.targets.get(f"{name}/{MANIFEST}")
    retention.check_not_forgotten(targets, name)
    if name in retention.retired(targets):
        problem = "was withdrawn" if name in withdrawn_versions(targets) else "was removed"
    elif existing and existing.hashes["sha256"] != manifest_sha256:
        problem = "is published with different content"
    else:
        return existing is None
    hint = "Build the release with a new version."
    raise PublishError(f"{name} {problem}", hint=hint, kind=ErrorKind.VERSION_TAKEN)


def _file(extension: str, target: TargetFile) -> CandidateFile:
    custom = target.unrecognized_fields["custom"]
    payload = None
    if details := custom.get("proa"):
        head = details["head"]
        rest = ("encoder", "source", "from", "scratch")
        payload = PayloadDetails(head["length"], head["sha256"], *(details[key] for key in rest))
    name = target.path.partition("/")[2]
    sha256 = target.hashes["sha256"]
    return CandidateFile(extension, name, target.length, sha256, custom.get("sha1", ""), payload)


def _target(version: str, file: CandidateFile) -> TargetFile:
    custom: dict[str, object] = {"sha1": file.sha1}
    if payload := file.payload:
        details = {
            "head": {"length": payload.head_length, "sha256": payload.head_sha256},
            "encoder": payload.encoder,
            "source": payload.source,
            "from": payload.origin,
            "scratch": payload.scratch,
        }
        custom = {"proa": details}
    path = f"{version}/{file.name}"
    return TargetFile(file.size, {"sha256": file.sha256}, path, {"custom": custom})
