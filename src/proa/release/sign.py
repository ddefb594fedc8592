"""Review and sign a waiting release and start its rollout, or reject it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Protocol

from proa.client.server import Server
from proa.factory.signing import candidates
from proa.progress import SILENT, Progress, Step
from proa.release import prune, warnings
from proa.release.editor import Editor
from proa.release.keys import BACK_LIFETIME, Keys
from proa.release.part import SYSTEM
from proa.release.prune import PruneResult
from proa.release.repository import Repository, ServedRepository
from proa.release.review import ReviewedRelease, review_release
from proa.release.transfer.mirror import Mirror, retrying
from proa.release.workspace import directory_of
from proa.server.releases import publications, release_list
from proa.server.releases.publications import Submission
from proa.server.repository.waiting import Waiting
from proa.server.updates import rollouts
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable


@dataclass(frozen=True)
class SignOptions:
    """Which release :func:`sign` signs, and what it does then."""

    version: str | None = None
    """Needed if several releases wait."""
    fingerprint: str | None = None
    """If it is set, the release must have this fingerprint."""
    allow_back: bool = False
    """Let machines on this release return to one of the last three."""
    start_rollout: bool = True
    prune: bool = True
    """Remove old releases afterwards."""
    dry_run: bool = False
    """Stop after the review."""
    load_tracker: Callable[[], Tracker | None] = lambda: None
    """Returns the security tracker's data. It is called only if a release waits."""


@dataclass(frozen=True)
class SignPlan:
    """What is left to do. After an interrupted run, that may be nothing."""

    signs: bool
    starts_rollout: bool


class Approver(Protocol):
    """The person or the program that decides about a release."""

    def show(self, release: ReviewedRelease) -> None:
        """Receive the review, also in a dry run."""

    def confirm(self, release: ReviewedRelease, plan: SignPlan) -> None:
        """Return to approve the plan, or raise :class:`UserError`. Nothing has changed yet."""


class NothingWaits(Enum):
    """Why there is no release to sign or to reject."""

    NO_RELEASE = auto()
    ALREADY_SIGNED = auto()


@dataclass(frozen=True)
class SignResult:
    """What :func:`sign` has done. Failures after the signature are fields, and not raised."""

    release: ReviewedRelease
    signed: bool
    """False after a dry run."""
    ships: bool = False
    """Whether its channel has the release, or a rollout of it."""
    rollout_error: UserError | None = None
    """Why the rollout has not started. Its kind is ``DENIED`` or ``WRONG_STATE``."""
    pruned: PruneResult | None = None
    prune_error: UserError | None = None
    """Why old releases were not removed."""


def sign(
    repository: Repository,
    keys: Keys,
    approver: Approver,
    options: SignOptions = SignOptions(),
    progress: Progress = SILENT,
) -> SignResult | NothingWaits:
    """Sign a waiting release if ``approver`` agrees. Repeating an interrupted call is safe."""
    with repository.served(keys) as served:
        waiting = _choose(served.server, options.version)
        if isinstance(waiting, NothingWaits):
            return waiting
        # The server is asked only once, so that it cannot replace what was reviewed.
        submission = served.server.call(publications.read_waiting, waiting.version)
        with served.workspace(keys) as mirror:
            signing = _Signing(served, mirror, submission, keys, options, progress)
            release = signing.review(waiting.version)
            approver.show(release)
            if options.dry_run:
                return SignResult(release, signed=False)
            approver.confirm(release, signing.plan())
            signing.publish(release)
            return signing.finish(release)


def reject(
    repository: Repository, keys: Keys, version: str | None = None, fingerprint: str | None = None
) -> Waiting | NothingWaits:
    """Turn a waiting release down. It cannot be submitted again, but it can still be signed."""
    with repository.served(keys) as served:
        waiting = _choose(served.server, version)
        if isinstance(waiting, NothingWaits):
            return waiting
        _check_fingerprint(fingerprint, waiting.fingerprint)
        return served.server.call(publications.reject_waiting, waiting.version)


def _choose(server: Server, version: str | None) -> Waiting | NothingWaits:
    entries = server.call(publications.list_waiting)
    if version:
        matches = [waiting for waiting in entries if waiting.version == version]
    else:
        matches = [waiting for waiting in entries if not waiting.rejected]
    if len(matches) > 1:
        names = ", ".join(f"{waiting.version} for {waiting.channel}" for waiting in matches)
        message = printable(f"several releases wait: {names}")
        raise UserError(message, hint="Name one: proa sign VERSION", kind=ErrorKind.USAGE)
    if matches:
        return matches[0]
    if not version:
        return NothingWaits.NO_RELEASE
    published = server.call(release_list.list_releases).versions
    if any(release.version == version and not release.withdrawn for release in published):
        return NothingWaits.ALREADY_SIGNED
    hint = "A newer release may have replaced it. `proa repo list` shows what waits."
    raise UserError(printable(f"{version} does not wait"), hint=hint, kind=ErrorKind.NOT_FOUND)


def _check_fingerprint(expected: str | None, actual: str) -> None:
    if expected is not None and expected.lower() != actual:
        raise UserError(
            "the waiting release has another fingerprint",
            hint="Nothing was changed. Somebody has replaced it: `proa activity` shows who.",
            kind=ErrorKind.INVALID_RELEASE,
        )


@dataclass(frozen=True)
class _Signing:
    """The steps of signing one submission, in their order."""

    repository: ServedRepository
    mirror: Mirror
    submission: Submission
    keys: Keys
    options: SignOptions
    progress: Progress

    def review(self, version: str) -> ReviewedRelease:
        """Verify that the submission is the chosen release, and find what it changes."""
        candidate = self.submission.candidate
        tracker = self.options.load_tracker()
        with self.progress.step(printable(f"Verifying {version}")):
            if candidate.version != version:
                message = "the server has sent another release"
                raise UserError(message, kind=ErrorKind.INVALID_RELEASE)
            release = review_release(self.submission, self.mirror, tracker)
            _check_fingerprint(self.options.fingerprint, candidate.fingerprint)
        return release

    def plan(self) -> SignPlan:
        """Return what is left to do. Report missing keys and conflicts in any part."""
        parts = (SYSTEM, *self.submission.candidate.extensions)
        unsigned = [part for part in parts if self._sign(part, dry_run=True)]
        return SignPlan(signs=bool(unsigned), starts_rollout=self._needs_rollout)

    def publish(self, release: ReviewedRelease) -> None:
        """Sign all parts, and publish them."""
        version = release.candidate.version
        with self.progress.step(f"Signing {version}") as step:
            # The extensions come first: a machine needs them together with the release.
            for part in (*release.candidate.extensions, SYSTEM):
                retrying(functools.partial(self._publish_part, part, step), self.progress.warn)
            step.text = f"{version} is already signed" if release.is_signed else f"Signed {version}"

    def finish(self, release: ReviewedRelease) -> SignResult:
        """Start the rollout, and remove old releases."""
        version = release.candidate.version
        ships = self.submission.shipped
        rollout_error = None
        if self._needs_rollout:
            rollout_error = self._start_rollout()
            ships = rollout_error is None
        # Only now does the release stop waiting, so that a retry finds it.
        self.repository.server.call(publications.finish_waiting, version)

        pruned = None
        prune_error = None
        if self._should_prune(rollout_error):
            try:
                pruned = self._prune(version)
            except UserError as error:
                prune_error = error
        return SignResult(
            release=release,
            signed=True,
            ships=ships,
            rollout_error=rollout_error,
            pruned=pruned,
            prune_error=prune_error,
        )

    @property
    def _needs_rollout(self) -> bool:
        return self.options.start_rollout and not self.submission.shipped

    def _sign(self, extension: str, *, dry_run: bool = False) -> bool:
        """Write the draft of a part. Return False if it needs none."""
        now = datetime.now(UTC)
        allow_back = self.options.allow_back and extension == SYSTEM
        return candidates.sign(
            self.submission.candidate,
            extension,
            directory_of(self.mirror, extension),
            self.keys.directory,
            now,
            passphrase=self.keys.passphrase,
            back_until=now + BACK_LIFETIME if allow_back else None,
            dry_run=dry_run,
        )

    def _publish_part(self, extension: str, step: Step) -> None:
        self.mirror.fetch(extension)
        if self._sign(extension):
            pushed = self.mirror.push(extension, (), step.report)
            warnings.report_lost_files(pushed, step.report)

    def _start_rollout(self) -> UserError | None:
        """Return the error if the rollout cannot start, and a retry would not help."""
        server = self.repository.server
        candidate = self.submission.candidate
        rules = self.submission.rules
        try:
            server.call(rollouts.start_rollout, candidate.channel, candidate.version, rules)
        except UserError as error:
            if error.kind not in (ErrorKind.DENIED, ErrorKind.WRONG_STATE):
                raise
            # Somebody else may have been faster.
            if not server.call(publications.read_waiting, candidate.version).shipped:
                return error
        return None

    def _should_prune(self, rollout_error: UserError | None) -> bool:
        if rollout_error and rollout_error.kind is ErrorKind.WRONG_STATE:
            return False
        # Without a rollout, this computer's database may not be the one that knows the fleet.
        knows_fleet = self.repository.url is not None or self.options.start_rollout
        return self.options.prune and knows_fleet

    def _prune(self, version: str) -> PruneResult:
        """Remove old releases. That needs a signature, so the build machine cannot do it."""
        in_use = self.repository.versions_in_use()
        in_use.setdefault(version, ["just signed"])
        editor = Editor(self.mirror, self.keys, SILENT)
        return prune.remove_unused(self.repository, editor, in_use)
