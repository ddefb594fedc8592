"""Verify a waiting release, and find what it changes, before the owner signs it.

The server is not trusted. The changes are computed here, from manifests that the candidate hashes
and from manifests that the owner has signed before.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from proa.factory.signing import keys, retention
from proa.factory.signing.targets import OPTIONAL_FILES
from proa.release.part import SYSTEM
from proa.release.transfer import fetch
from proa.release.transfer.mirror import Mirror
from proa.server.releases import review
from proa.server.releases.publications import Submission
from proa.server.releases.review import Review
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire import candidate as candidates
from proa.wire import changelogs, manifest, variant
from proa.wire.candidate import Candidate, CandidateFile
from proa.wire.changelogs import Changelogs
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import CHANGELOGS, MANIFEST, Manifest
from proa.wire.text import printable
from proa.wire.version import parse


@dataclass(frozen=True)
class ReviewedRelease:
    """A waiting release whose manifests are verified."""

    submission: Submission
    """What the server has sent."""
    changes: Review
    """The differences from a signed release, and the warnings."""
    is_signed: bool
    """Whether the repository already has this version."""

    @property
    def candidate(self) -> Candidate:
        """The files that the signature covers."""
        return self.submission.candidate


def review_release(
    submission: Submission, mirror: Mirror, tracker: Tracker | None
) -> ReviewedRelease:
    """Compare a waiting release with that of its channel, or else with the previous one."""
    candidate = submission.candidate
    try:
        new = candidates.manifests(candidate, submission.documents)
        new_variants = candidates.variant_manifests(candidate, new[SYSTEM], submission.documents)
        for extension, contents in new.items():
            _check_complete(extension, contents, candidate.part(extension))
        for name, contents in new_variants.items():
            _check_complete(name, contents, candidate.of_variant(name))
        logs = [_new_changelogs(submission)]
    except ValueError as error:
        hint = "Nothing was signed. Submit it again with `proa publish --to-sign`."
        message = printable(f"the waiting release is invalid: {error}")
        raise UserError(message, hint=hint, kind=ErrorKind.INVALID_RELEASE) from None

    parts = (SYSTEM, *sorted({*mirror.extensions(), *candidate.extensions}))
    for extension in parts:
        mirror.fetch(extension)
    published = retention.published(mirror.targets(SYSTEM))
    older = [version for version in published if parse(version) < parse(candidate.version)]
    previous = max(older, key=parse, default="")
    base = _channel_version(submission, mirror) or previous

    old = _signed_manifests(mirror, parts, base)
    old_variants: list[Manifest] = []
    if old:
        logs.append(_old_changelogs(mirror, old[SYSTEM]))
        old_variants = list(_signed_variants(mirror, old[SYSTEM]))
    variants = (old_variants, new_variants.values())
    roots = _root_hashes(mirror)
    changes = review.compare(candidate, old, new, roots, changelogs.merge(logs), tracker, variants)
    warnings = (*_warnings(submission, base, previous, changes), *changes.warnings)
    return ReviewedRelease(
        submission=submission,
        changes=dataclasses.replace(changes, warnings=warnings),
        is_signed=candidate.version in published,
    )


def _check_complete(part: str, contents: Manifest, files: Mapping[str, CandidateFile]) -> None:
    for name in OPTIONAL_FILES:
        if name in contents.files and name not in files:
            raise ValueError(f"{part or 'it'} has no {name}")


def _channel_version(submission: Submission, mirror: Mirror) -> str:
    """Return the version of the channel if it is another signed one, or else ""."""
    version = submission.current
    is_signed = version in retention.known(mirror.targets(SYSTEM))
    return version if is_signed and version != submission.candidate.version else ""


def _signed_manifests(mirror: Mirror, parts: Sequence[str], version: str) -> dict[str, Manifest]:
    """Return the manifests of a version by part. Without that of the system, return none."""
    manifests = {}
    for part in parts:
        sha256 = retention.known(mirror.targets(part)).get(version)
        if sha256 and (data := fetch.read(mirror.server.link, part, version, sha256, MANIFEST)):
            manifests[part] = manifest.load(data)
    return manifests if SYSTEM in manifests else {}


def _signed_variants(mirror: Mirror, default: Manifest) -> Iterator[Manifest]:
    version = str(default.version)
    for name, entry in default.variants.items():
        file = variant.file_name(name, MANIFEST)
        if data := fetch.read(mirror.server.link, SYSTEM, version, entry.sha256, file):
            yield manifest.load(data)


def _new_changelogs(submission: Submission) -> Changelogs:
    if (file := submission.candidate.part(SYSTEM).get(CHANGELOGS)) is None:
        return Changelogs()
    return changelogs.load(candidates.document(file, submission.documents))


def _old_changelogs(mirror: Mirror, contents: Manifest) -> Changelogs:
    if file := contents.files.get(CHANGELOGS):
        version = str(contents.version)
        data = fetch.read(mirror.server.link, SYSTEM, version, file.sha256, CHANGELOGS)
        with contextlib.suppress(ValueError):
            return changelogs.load(data or b"")
    return Changelogs()


def _root_hashes(mirror: Mirror) -> set[str]:
    return {hashlib.sha256(keys.dump(root)).hexdigest() for root in keys.roots(mirror.keys_dir)}


def _warnings(submission: Submission, base: str, previous: str, changes: Review) -> Iterator[str]:
    if submission.waiting.rejected:
        yield "You have rejected this release before."
    if base and not changes.old:
        yield f"The manifest of {base} is missing or damaged, so the changes are unknown."
    elif previous and parse(base) < parse(previous):
        yield f"These are the changes since {base}. You have also signed the newer {previous}."
    if submission.halted:
        yield f"The rollout of {submission.halted} has stopped or paused. A new one replaces it."
