"""Renew a repository's signatures, withdraw a version, and allow a downgrade from one.

Each of these renews all signatures, and publishes the new roots in the key directory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta

from tuf.api.metadata import Targets

from proa.factory.signing import repository as signed_repository
from proa.factory.signing import targets
from proa.progress import SILENT, Progress, ignore
from proa.release import warnings
from proa.release.keys import BACK_LIFETIME, Keys
from proa.release.part import SYSTEM
from proa.release.repository import Repository
from proa.release.transfer.mirror import retrying
from proa.wire import offers
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import CHANNEL_NAME


def resign(
    repository: Repository, keys: Keys, progress: Progress = SILENT, *, after_restore: bool = False
) -> None:
    """Renew all signatures. ``after_restore`` skips the versions that machines may have seen."""
    _resign(repository, keys, progress, after_restore=after_restore)


def withdraw(version: str, repository: Repository, keys: Keys, progress: Progress = SILENT) -> None:
    """Stop machines from installing a version."""
    _resign(repository, keys, progress, withdrawn=version)


def allow_back(
    version: str,
    repository: Repository,
    keys: Keys,
    progress: Progress = SILENT,
    *,
    to: Sequence[str] = (),
    lifetime: timedelta = BACK_LIFETIME,
) -> None:
    """Let machines on ``version`` return ``to`` older ones, by default to the last three."""

    def change(metadata: Targets) -> None:
        targets.allow_back(metadata, version, datetime.now(UTC) + lifetime, to)

    _resign(repository, keys, progress, change=change)


def revoke_back(
    version: str, repository: Repository, keys: Keys, progress: Progress = SILENT
) -> None:
    """Remove the permission of :func:`allow_back`."""

    def change(metadata: Targets) -> None:
        targets.revoke_back(metadata, version)

    _resign(repository, keys, progress, change=change)


def offer(
    channel: str,
    version: str,
    repository: Repository,
    keys: Keys,
    progress: Progress = SILENT,
    *,
    over: timedelta = timedelta(),
) -> None:
    """Spread a version ``over`` some time to the machines that have no update server."""
    if not CHANNEL_NAME.fullmatch(channel):
        raise UserError(f"{channel!r} cannot name a channel", kind=ErrorKind.USAGE)
    now = datetime.now(UTC)

    def change(metadata: Targets) -> None:
        targets.offer(metadata, channel, offers.SignedOffer(version, now, now + over))

    _resign(repository, keys, progress, change=change)


def _resign(
    repository: Repository,
    keys: Keys,
    progress: Progress,
    *,
    change: Callable[[Targets], None] = lambda _: None,
    withdrawn: str | None = None,
    after_restore: bool = False,
) -> None:
    with repository.workspace(keys) as workspace:
        # The system comes last: a withdrawal can be repeated until that has the change.
        parts = (*workspace.extensions(), SYSTEM)

        def attempt() -> None:
            for extension in parts:
                workspace.fetch(extension, restored=after_restore)
            signed_repository.resign(
                workspace.directory,
                keys.directory,
                datetime.now(UTC),
                lifetimes=keys.lifetimes,
                passphrase=keys.passphrase,
                withdraw=withdrawn,
                change=change,
                draft=workspace.signs_drafts,
                after_restore=after_restore,
            )
            for extension in parts:
                pushed = workspace.push(extension, (), ignore)
                warnings.report_lost_files(pushed, progress.warn)

        retrying(attempt, progress.warn)
