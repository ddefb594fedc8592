"""Operations that publish what a workstation has signed, and keep releases that wait for that."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace

from sqlalchemy import Connection

from proa.server.accounts.tokens import Denied, Scope
from proa.server.context import Publisher, RequestContext
from proa.server.model import RolloutState, Rules
from proa.server.repository import metadata, uploads, waiting
from proa.server.repository.waiting import Waiting as Waiting
from proa.server.repository.waiting import WaitingEntry
from proa.server.store import channels, settings
from proa.server.store.database import Unavailable
from proa.server.updates import rollouts, waves
from proa.wire import candidate as candidates
from proa.wire.candidate import Candidate
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import EXTENSIONS, SHORT_NAME
from proa.wire.publication import Destination, Receipt, Upload
from proa.wire.text import printable

MAX_WAITING = 8
_REJECTED = "rejected/"
"""The prefix of the settings for rejected versions that are no longer in the list."""
_log = logging.getLogger("proa.server")


@dataclass(frozen=True)
class Submitted:
    """The result of submitting a candidate."""

    outcome: str
    """`waiting`, `published` if it is already signed, or `incomplete`."""
    missing: tuple[Upload, ...] = ()
    """The files to upload first, if it is incomplete."""
    replaced: str = ""
    """The version that waited for the channel before."""


@dataclass(frozen=True)
class Submission:
    """A waiting release, with all that is needed to review it."""

    waiting: Waiting
    candidate: Candidate
    documents: dict[str, str]
    """The text of its manifests and changelogs, by sha256."""
    current: str
    """The version of its channel."""
    halted: str
    """The version of the channel's stopped or paused rollout, if there is one."""
    shipped: bool
    """Whether the channel has this release, or a rollout of it."""
    rules: Rules
    """The proposed rules for its rollout."""


def destination(context: RequestContext) -> Destination:
    """Show what a workstation must know before it signs a draft."""
    parts = metadata.parts(context.repository)
    lost = (
        f"{EXTENSIONS}/{name}/{path}" if name else path
        for name, part in parts.items()
        for path in part.lost()
    )
    return Destination(tuple(filter(None, parts)), publisher(context).key_ids(), tuple(lost))


def submit_draft(context: RequestContext, draft: str, extension: str = "") -> Receipt:
    """Publish the uploaded draft with the sha256 `draft`, or list the files that it still needs."""
    if extension and not SHORT_NAME.fullmatch(extension):
        raise UserError(f"{extension!r} is not the name of an extension", kind=ErrorKind.USAGE)
    content = uploads.read_draft(context.repository, draft)
    receipt = publisher(context).accept(extension, content, context.now)
    if receipt.missing and waiting.provide(context.repository, receipt.missing):
        receipt = publisher(context).accept(extension, content, context.now)
    if receipt.outcome != "incomplete":
        uploads.discard(context.repository, draft)
    if receipt.changes:
        audit(context, extension or "system", "; ".join(receipt.changes))
    return receipt


def list_waiting(context: RequestContext) -> list[Waiting]:
    """List the releases that wait for `proa sign`, the oldest first."""
    context.reader.exists()  # raises if the repository has disappeared
    return waiting.listed(context.repository)


def submit_candidate(
    context: RequestContext,
    candidate: Candidate,
    rules: Rules = Rules(),  # noqa: B008 - it is frozen
) -> Submitted:
    """Let an unsigned release wait for `proa sign`, or list the files that it still needs.

    It replaces the release that waits for the same channel. `rules` are proposed for its rollout.
    """
    rollouts.check_rules(rules)
    try:
        candidates.check(candidate)
    except ValueError as error:
        raise _invalid(error) from None
    with waiting.locked(context.repository):
        new = WaitingEntry(candidate, context.now, context.actor, rules=rules)
        system = metadata.read(context.repository)
        if problem := waiting.conflict(system, new):
            hint = "Build the release with a new version."
            raise UserError(
                f"{candidate.version} {problem}", hint=hint, kind=ErrorKind.VERSION_TAKEN
            )
        if waiting.describe(system, new).signed:
            return Submitted("published")
        return _keep(context, new, waiting.entries(context.repository))


def _keep(context: RequestContext, new: WaitingEntry, entries: Sequence[WaitingEntry]) -> Submitted:
    candidate = new.candidate
    replaced = [entry for entry in entries if _replaces(candidate, entry.candidate)]
    others = [entry for entry in entries if entry not in replaced]
    _check_not_rejected(context, candidate.version, entries)
    _check_room(new, replaced, others)
    if missing := waiting.missing(context.repository, candidate):
        return Submitted("incomplete", missing)
    _check_manifests(context, candidate)
    waiting.keep_files(context.repository, candidate)
    if any((entry.candidate, entry.rules) == (candidate, new.rules) for entry in replaced):
        return Submitted("waiting")
    _remember_rejections(context, replaced)
    waiting.save(context.repository, [*others, new])
    before = ", ".join(entry.candidate.version for entry in replaced)
    text = f"submitted {candidate.version} for {candidate.channel}, {candidate.fingerprint}"
    audit(context, "waiting", f"{text}; it replaces {before}" if before else text)
    return Submitted("waiting", replaced=before)


def _replaces(new: Candidate, old: Candidate) -> bool:
    return new.channel == old.channel or new.version == old.version


def _check_not_rejected(
    context: RequestContext, version: str, entries: Sequence[WaitingEntry]
) -> None:
    """Keep a rejected version rejected, even if it is submitted with other content."""
    hint = "Build a new version."
    if any(entry.rejected and entry.candidate.version == version for entry in entries):
        hint += f" The owner can still sign it: proa sign {version}"
    else:
        with context.store.read() as db:
            if settings.get(db, _REJECTED + version) is None:
                return
    raise UserError(f"the owner has rejected {version}", hint=hint, kind=ErrorKind.WRONG_STATE)


def _remember_rejections(context: RequestContext, leaving: Sequence[WaitingEntry]) -> None:
    """Keep the rejections of entries that are about to leave the list."""
    if rejected := [entry for entry in leaving if entry.rejected]:
        with context.store.write() as db:
            for entry in rejected:
                settings.save(db, _REJECTED + entry.candidate.version, entry.manifest)


def _check_room(
    new: WaitingEntry, replaced: Sequence[WaitingEntry], others: Sequence[WaitingEntry]
) -> None:
    version = new.candidate.version
    for entry in replaced:
        other = entry.candidate
        if not entry.rejected and waves.is_older(version, other.version):
            message = f"the newer {other.version} waits for channel {other.channel}"
            hint = f"To submit {version}, run `proa sign {other.version} --reject` first."
            raise UserError(message, hint=hint, kind=ErrorKind.WRONG_STATE)
    if len(others) >= MAX_WAITING:
        raise UserError(
            f"releases wait for {MAX_WAITING} other channels, which is the limit",
            hint="Sign one with `proa sign`.",
            kind=ErrorKind.WRONG_STATE,
        )


def _check_manifests(context: RequestContext, candidate: Candidate) -> None:
    try:
        manifests = candidates.manifests(
            candidate, waiting.documents(context.repository, candidate)
        )
    except ValueError as error:
        raise _invalid(error) from None
    with context.store.read() as db:
        channel_names = list(channels.channels(db))
    check_channel(candidate.channel, channel_names, candidate.version, manifests[""].channels)


def check_channel(
    channel: str, channel_names: Sequence[str], version: str, built_for: Sequence[str]
) -> None:
    """Raise :class:`UserError` unless a release can be rolled out on ``channel``."""
    if channel not in channel_names:
        message = f"there is no channel {channel}"
        hint = f"Channels: {', '.join(channel_names)}."
        raise UserError(printable(message), hint=printable(hint), kind=ErrorKind.NOT_FOUND)
    if built_for and channel not in built_for:
        raise UserError(
            f"{version} was built for {', '.join(built_for)}",
            hint="Choose another --channel, or add it to os.channels in the recipe.",
            kind=ErrorKind.WRONG_CHANNEL,
        )


def _invalid(error: ValueError) -> UserError:
    return UserError(printable(f"invalid release: {error}"), kind=ErrorKind.INVALID_RELEASE)


def read_waiting(context: RequestContext, version: str) -> Submission:
    """Show what `proa sign` needs to review and sign a waiting release."""
    entry = _find(waiting.entries(context.repository), version)
    release = waiting.describe(metadata.read(context.repository), entry)
    candidate = entry.candidate
    with context.store.read() as db:
        channel = channels.channels(db).get(release.channel)
        rollout = channels.current_rollouts(db).get(release.channel)
        shipped = is_shipped(db, release)
    is_halted = (
        rollout and not shipped and rollout.state in (RolloutState.STOPPED, RolloutState.PAUSED)
    )
    return Submission(
        waiting=release,
        candidate=candidate,
        documents=waiting.documents(context.repository, candidate),
        current=(channel and channel.version) or "",
        halted=rollout.version if rollout and is_halted else "",
        shipped=shipped,
        rules=entry.rules,
    )


def is_shipped(db: Connection, release: Waiting) -> bool:
    """Return whether a waiting release is signed, and its channel has it or a rollout of it."""
    channel = channels.channels(db).get(release.channel)
    ongoing = (*channels.current_rollouts(db).values(), *channels.queued_rollouts(db).values())
    versions = {rollout.version for rollout in ongoing if rollout.channel == release.channel}
    return release.signed and release.version in {*versions, channel.version if channel else None}


def reject_waiting(context: RequestContext, version: str) -> Waiting:
    """Turn a waiting release down. It cannot be submitted again, but it can still be signed."""
    with waiting.locked(context.repository):
        entries = waiting.entries(context.repository)
        system = metadata.read(context.repository)
        entry = _find(entries, version)
        if waiting.describe(system, entry).signed:
            hint = f"To stop machines from installing it: proa repo withdraw {version}"
            raise UserError(f"{version} is already signed", hint=hint, kind=ErrorKind.WRONG_STATE)
        rejected = replace(entry, rejected=True)
        waiting.save(
            context.repository, [rejected if other is entry else other for other in entries]
        )
    if not entry.rejected:
        audit(context, "waiting", f"rejected {version}")
    return waiting.describe(system, rejected)


def finish_waiting(context: RequestContext, version: str) -> list[Waiting]:
    """Remove a signed or rejected release from those that wait, and list the others.

    To remove a rejected one, a token needs the scope `admin`. Its version stays rejected.
    """
    with waiting.locked(context.repository):
        entries = waiting.entries(context.repository)
        system = metadata.read(context.repository)
        matching = [entry for entry in entries if entry.candidate.version == version]
        if any(
            not (entry.rejected or waiting.describe(system, entry).signed) for entry in matching
        ):
            hint = f"Run `proa sign {version}`, with --reject to turn it down."
            raise UserError(
                f"{version} is neither signed nor rejected", hint=hint, kind=ErrorKind.WRONG_STATE
            )
        rejected = [entry for entry in matching if waiting.describe(system, entry).rejected]
        if rejected and context.scope not in ("", Scope.ADMIN):
            hint = "It is deleted when another release for its channel replaces it."
            raise Denied(403, f"removing the rejected {version} needs the scope admin", hint)
        _remember_rejections(context, rejected)
        waiting.save(context.repository, [entry for entry in entries if entry not in matching])
    if rejected:
        audit(context, "waiting", f"deleted the rejected {version}")
    return list_waiting(context)


def _find(entries: Sequence[WaitingEntry], version: str) -> WaitingEntry:
    for entry in entries:
        if entry.candidate.version == version:
            return entry
    hint = "`proa repo list` shows what waits."
    raise UserError(printable(f"{version} does not wait"), hint=hint, kind=ErrorKind.NOT_FOUND)


def audit(context: RequestContext, subject: str, text: str) -> None:
    """Add a change of the repository to the audit log."""
    try:
        with context.store.write() as db:
            context.log(db, "repository", subject, text)
    except Unavailable as error:
        # Machines already see the change, so the publisher must not be told that it has failed.
        _log.error("not in the audit log: %s: %s: %s: %s", context.actor, subject, text, error)


def publisher(context: RequestContext) -> Publisher:
    """Return what changes the repository, or say why the server cannot do that."""
    if context.publisher is None:
        raise UserError(
            "the server cannot publish, because it has no online keys",
            hint="Copy keys/online to the server, and run `proa serve --online-keys DIR`.",
            kind=ErrorKind.KEYS,
        )
    return context.publisher
