"""Upload a release without signing it, and let it wait for the owner's signature."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from proa.client.server import Server
from proa.factory import cache
from proa.factory.signing import candidates
from proa.progress import SILENT, Progress
from proa.release import payloads, warnings
from proa.release.keys import Keys
from proa.release.part import Part, parts_of
from proa.release.payloads import PayloadMaker, PayloadOptions
from proa.release.repository import Repository, ServedRepository
from proa.release.transfer.mirror import ROUNDS, upload_all, upload_error
from proa.server.model import Rules
from proa.server.releases import publications
from proa.server.releases.publications import Submitted
from proa.server.updates import channels
from proa.wire.candidate import Candidate, CandidateFile
from proa.wire.manifest import Manifest
from proa.wire.text import printable


@dataclass(frozen=True)
class SubmitOptions:
    """What :func:`submit` uploads and proposes."""

    channel: str | None = None
    """The channel for the rollout. The default is stable, or else the first in the recipe."""
    notes: str = ""
    """Text for the person who signs."""
    rules: Rules = field(default_factory=Rules)
    """The proposed rules of the rollout."""
    payloads: PayloadOptions = field(default_factory=PayloadOptions)
    dry_run: bool = False
    """Check everything, but upload nothing."""


class SubmitOutcome(StrEnum):
    """The state of a release after :func:`submit`."""

    WAITING = "waiting"
    PUBLISHED = "published"
    """It was already signed."""
    CHECKED = "checked"
    """A dry run has found that it can be submitted."""


@dataclass(frozen=True)
class SubmitResult:
    """What :func:`submit` has done."""

    version: str
    channel: str
    outcome: SubmitOutcome
    fingerprint: str | None = None
    """What the owner passes to ``proa sign --fingerprint``, if the release waits."""
    replaced: str = ""
    """The version that waited for the channel before."""


def submit(
    release: Path,
    repository: Repository,
    keys: Keys,
    options: SubmitOptions = SubmitOptions(),
    progress: Progress = SILENT,
) -> SubmitResult:
    """Submit the directory that ``proa build`` wrote. Only the public roots are needed."""
    with repository.workspace(keys) as workspace:
        workspace.follow_roots()
        system, extensions = parts_of(release, workspace)
        manifest, is_new = _check(system, keys, options, progress)
        for part in extensions:
            _check(part, keys, options, progress)
        version = str(manifest.version)
        for warning in warnings.about_extensions(release, version, repository):
            progress.warn(warning)
        with repository.served(keys) as served, cache.scratch(served.cache_dir) as scratch:
            channel = _choose_channel(served.server, options.channel, manifest)
            if not is_new:
                return SubmitResult(version, channel, SubmitOutcome.PUBLISHED)
            if options.dry_run:
                return SubmitResult(version, channel, SubmitOutcome.CHECKED)
            files: dict[CandidateFile, Path] = {}
            for part in (system, *extensions):
                maker = PayloadMaker(
                    part=part,
                    version=version,
                    options=options.payloads,
                    scratch=scratch / f"part-{part.extension}",
                    cache_dir=served.cache_dir,
                    progress=progress,
                )
                files |= _collect_files(maker)
            candidate = Candidate(version, channel, tuple(files), options.notes)
            submitted = _upload(served, candidate, options.rules, files, progress)
        workspace.forget_payloads()
    outcome = SubmitOutcome(submitted.outcome)
    return SubmitResult(
        version=version,
        channel=channel,
        outcome=outcome,
        fingerprint=candidate.fingerprint if outcome is SubmitOutcome.WAITING else None,
        replaced=submitted.replaced,
    )


def _check(
    part: Part, keys: Keys, options: SubmitOptions, progress: Progress
) -> tuple[Manifest, bool]:
    """Verify that a part could be signed. Return its manifest, and whether it is new."""
    with progress.step(f"Checking {part.source}"):
        part.fetch()
        payloads.check_origins(part, options.payloads)
        return candidates.check(part.source, part.destination, keys.directory)


def _choose_channel(server: Server, requested: str | None, manifest: Manifest) -> str:
    """Return the channel for the rollout. Report a wrong one before payloads are made."""
    built_for = manifest.channels
    default = "stable" if "stable" in built_for or not built_for else built_for[0]
    channel = requested or default
    server.call(publications.list_waiting)  # an old server lacks this API
    channel_names = [existing.name for existing in server.call(channels.list_channels)]
    publications.check_channel(channel, channel_names, str(manifest.version), built_for)
    return channel


def _collect_files(maker: PayloadMaker) -> dict[CandidateFile, Path]:
    """Make the payloads of a part, and return all its files that the owner is to sign."""
    part = maker.part
    maker.scratch.mkdir()
    routes = payloads.missing_routes(part, maker.version, maker.options)
    made = [maker.provide(route) for route in routes]
    with maker.progress.step(f"Verifying {part.source}") as step:
        return candidates.describe(part.source, part.destination, part.extension, made, step.report)


def _upload(
    repository: ServedRepository,
    candidate: Candidate,
    rules: Rules,
    files: Mapping[CandidateFile, Path],
    progress: Progress,
) -> Submitted:
    """Upload the files that the server lacks, until it keeps the candidate."""
    by_hash = {file.sha256: path for file, path in files.items()}
    with progress.step(f"Submitting {candidate.version}") as step:
        for _ in range(ROUNDS):
            submitted = repository.server.call(publications.submit_candidate, candidate, rules)
            if not submitted.missing:
                step.text = f"Submitted {candidate.version} for channel {candidate.channel}"
                if submitted.replaced:
                    step.text += printable(f"; it replaces {submitted.replaced}")
                return submitted
            uploads = {
                upload: by_hash[upload.sha256]
                for upload in submitted.missing
                if upload.sha256 in by_hash
            }
            upload_all(repository.link, uploads, step.report)
            step.report("waiting for the server")
        raise upload_error(repository.name, submitted.missing[0])
