"""Operations on rollouts."""

from __future__ import annotations

from dataclasses import replace

from sqlalchemy import Connection

from proa.server.context import RequestContext, find_machine, published
from proa.server.model import Machine, Rollout, RolloutState, Rules, Stage, Trust
from proa.server.repository.catalogue import Release
from proa.server.store import channels, machines, settings
from proa.server.updates import (
    judging,
    lifecycle,
    membership,
    overview,
    risks,
    rollout_notes,
    variants,
    waves,
)
from proa.server.updates.overview import Overview
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable
from proa.wire.words import count

SERVER_LABEL = "proa/update-server"
"""Marks the machine that runs this server. Only its verdict covers the server, so it goes first."""

_HISTORY_LENGTH = 100
_MAX_LISTED = 1000
_YEAR = 365 * 86400
_STOPPABLE = (*waves.LIVE, RolloutState.DONE)


def list_rollouts(
    context: RequestContext, channel: str = "", history: bool = False
) -> list[Overview]:
    """List the current and queued rollouts, the newest first. `history` adds those that ended."""
    with context.store.read() as db:
        _check_channel(db, channel)
        if history:
            candidates = channels.last_rollouts(db, _HISTORY_LENGTH, channel)
        else:
            candidates = [
                *channels.current_rollouts(db).values(),
                *channels.queued_rollouts(db).values(),
            ]
        selected = [rollout for rollout in candidates if channel in ("", rollout.channel)]
        selected.sort(key=lambda rollout: rollout.id, reverse=True)
        return [overview.of(db, context, rollout) for rollout in selected]


def start_rollout(
    context: RequestContext,
    channel: str,
    version: str,
    rules: Rules = Rules(),  # noqa: B008 - it is frozen
    *,
    now: bool = False,
    force: bool = False,
) -> Overview:
    """Ship a published version to a channel in waves.

    While another rollout advances on the channel, this one waits for its end, unless `now` is set.
    With `force`, a channel that the release was not built for is accepted.
    """
    check_rules(rules)
    release = published(context, version, "start the rollout", "" if force else channel)
    with context.store.write() as db:
        _check_channel(db, channel or "''")
        current = channels.current_rollouts(db).get(channel)
        new = _unsaved(channel, release, rules)
        advances = current is not None and current.state in (
            RolloutState.RUNNING,
            RolloutState.NEEDS_APPROVAL,
        )
        _check_new(db, new, current, is_queued=advances and not now)
        canaries = _canaries(db, new)
        warnings = risks.of(db, context, channel, version)
        drop_queued(db, context, channel)
        new = channels.save_rollout(db, replace(new, id=0, rules=replace(rules, canaries=canaries)))
        context.log(db, "rollout", channel, f"rollout of {version}: requested")
        if now or not advances:
            new = lifecycle.begin(db, new, context.actor, context.now)
        return replace(overview.of(db, context, new), warnings=warnings)


def check_rollout(context: RequestContext, channel: str, version: str) -> list[str]:
    """Return the warnings that starting a rollout would give, or fail if it cannot start."""
    release = published(context, version, "start the rollout", channel)
    with context.store.read() as db:
        _check_channel(db, channel or "''")
        new = _unsaved(channel, release, Rules())
        _check_new(db, new, channels.current_rollouts(db).get(channel), is_queued=False)
        return risks.of(db, context, channel, version)


def stop_rollout(context: RequestContext, channel: str) -> Overview:
    """Offer the version to no more machines. Those that have only staged it unstage it."""
    with context.store.write() as db:
        rollout = _current(db, channel)
        if rollout.state in _STOPPABLE:
            stopped = replace(
                rollout, state=RolloutState.STOPPED, reason=f"{context.actor} has stopped it"
            )
            rollout = lifecycle.change(db, rollout, stopped, context.actor, context.now)
        return overview.of(db, context, rollout)


def continue_rollout(context: RequestContext, channel: str, *, force: bool = False) -> Overview:
    """Continue after a stop or a pause, or approve the next wave.

    The failures so far no longer count. With `force`, the open wave ends without having passed.
    """
    with context.store.write() as db:
        rollout = _current(db, channel)
        _check_can_continue(context, rollout, force)
        seconds = settings.clock(db).seconds
        if rollout.state is RolloutState.NEEDS_APPROVAL:
            after = judging.approve(rollout)
            context.log(db, "rollout", channel, f"wave {rollout.wave + 1} is approved")
        else:
            excused = 0 if rollout.state is RolloutState.RUNNING else membership.excuse(db, rollout)
            if excused:
                context.log(db, "rollout", channel, f"{count(excused, 'result')} excused")
            after = judging.resume(rollout, seconds)
            if force and not rollout.was_done:
                after = judging.force(after, membership.evidence(db, rollout), seconds)
                wave = rollout.final_wave or rollout.wave
                context.log(db, "rollout", channel, f"wave {wave} was ended by force")
        after = lifecycle.change(db, rollout, after, context.actor, context.now)
        return overview.of(db, context, lifecycle.judge(db, after, context.now))


def take_back(context: RequestContext, channel: str, to: str = "") -> Overview:
    """Stop a rollout, and return its machines to the last good release or to the version `to`.

    Machines that have committed the version need the signature of `proa repo allow-back`.
    """
    with context.store.write() as db:
        rollout = _current(db, channel)
        if not (target := to or rollout.previous):
            message = f"channel {channel} had no version before {rollout.version}"
            raise UserError(message, hint="Name one with --to VERSION.", kind=ErrorKind.WRONG_STATE)
        published(context, target, "go back")
        if not waves.is_older(target, rollout.version):
            message = f"cannot go back: {target} is not older than {rollout.version}"
            raise UserError(message, kind=ErrorKind.USAGE)
        # A change of the target must be logged, too, so it is stored as a change of state.
        before = (
            rollout if target == rollout.previous else replace(rollout, state=RolloutState.STOPPED)
        )
        after = replace(rollout, state=RolloutState.TAKEN_BACK, previous=target)
        drop_queued(db, context, channel)
        return overview.of(
            db, context, lifecycle.change(db, before, after, context.actor, context.now)
        )


def after_restore(context: RequestContext) -> list[str]:
    """Stop the active rollouts of a restored database, and return their channels.

    The backup may lack results that machines have reported since it was made.
    """
    with context.store.write() as db:
        # Machines that were replaced since the backup will go missing. That is no failure.
        for rollout in channels.deciding_rollouts(db):
            membership.settle(db, rollout)
        live = [
            rollout
            for rollout in channels.current_rollouts(db).values()
            if rollout.state in waves.LIVE
        ]
        for rollout in live:
            reason = "the database was restored from a backup, so it may lack later results"
            stopped = replace(rollout, state=RolloutState.STOPPED, reason=reason)
            lifecycle.change(db, rollout, stopped, context.actor, context.now)
    return [rollout.channel for rollout in live]


def drop_queued(db: Connection, context: RequestContext, channel: str) -> None:
    """Cancel the rollout that waits on a channel, if there is one."""
    if queued := channels.queued_rollouts(db).get(channel):
        lifecycle.change(
            db, queued, replace(queued, state=RolloutState.REPLACED), context.actor, context.now
        )


def _unsaved(channel: str, release: Release, rules: Rules) -> Rollout:
    """Return a new rollout. Its ID is -1, because machines outside all rollouts have the ID 0."""
    rollout = Rollout(
        id=-1,
        channel=channel,
        version=release.version,
        architecture=release.architecture,
        rules=rules,
    )
    return waves.with_variants(rollout, release.variants)


def _current(db: Connection, channel: str) -> Rollout:
    _check_channel(db, channel)
    if rollout := channels.current_rollouts(db).get(channel):
        return rollout
    hint = f"To return to a version without one, run `proa channel set {channel} VERSION`."
    raise UserError(f"channel {channel} has no rollout", hint=hint, kind=ErrorKind.NOT_FOUND)


def _check_channel(db: Connection, channel: str) -> None:
    if channel and channel not in (existing := channels.channels(db)):
        message = f"there is no channel {printable(channel)}"
        hint = f"Channels: {', '.join(existing)}."
        raise UserError(message, hint=hint, kind=ErrorKind.NOT_FOUND)


def check_rules(rules: Rules) -> None:
    """Raise :class:`UserError` if a rule is out of range."""
    if problem := _problem_of_rules(rules):
        raise UserError(f"cannot start the rollout: {problem}", kind=ErrorKind.USAGE)


def _problem_of_rules(rules: Rules) -> str:
    if not 0 < rules.pass_percent <= 100:
        return "a wave must need more than 0 % and at most 100 % to pass"
    if not 0 <= rules.stop_percent < 100:
        return "the share of failures must be from 0 % to below 100 %"
    times = (rules.healthy_seconds, rules.silent_seconds, rules.patience_seconds)
    if not all(0 <= seconds <= _YEAR for seconds in times):
        return "times must be between zero and a year"
    if not all(0 < size <= 10**9 for size in rules.sizes):
        return "a wave must have from 1 to 10⁹ machines"
    if not all(1 < wave <= 10**9 for wave in rules.approvals):
        return "approvals begin with wave 2"
    if max(len(rules.sizes), len(rules.approvals), len(rules.canaries)) > _MAX_LISTED:
        return f"a list may have {_MAX_LISTED:,} entries"
    return ""


def _check_new(db: Connection, new: Rollout, current: Rollout | None, *, is_queued: bool) -> None:
    """Raise :class:`UserError` if a rollout would have nothing to do."""

    def refuse(problem: str, hint: str) -> UserError:
        return UserError(
            f"cannot start the rollout: {problem}", hint=hint, kind=ErrorKind.WRONG_STATE
        )

    channel = new.channel
    version = new.version
    base = channels.channels(db)[channel].version
    if (
        current
        and current.version == version
        and current.state in (*waves.LIVE, RolloutState.STOPPED)
    ):
        hint = "`proa rollout` shows what it waits for."
        raise refuse(f"the rollout of {version} on {channel} has already begun", hint)
    if base and not waves.is_older(base, version):
        hint = "A rollout needs a newer version. To return to an older one: proa rollout back"
        raise refuse(f"channel {channel} already has {base}", hint)
    if current and is_queued and waves.is_older(version, current.version):
        hint = "To replace that rollout, add --now."
        raise refuse(f"{version} would follow the rollout of the newer {current.version}", hint)
    if membership.evidence(db, new).waiting:
        return
    buckets = membership.buckets(db, new)
    if unfit := rollout_notes.unfit(new, buckets):
        raise refuse(f"no reachable machine of channel {channel} can get {version}", unfit[0])
    pending = sum(
        number
        for bucket, number in buckets.items()
        if bucket.trust is Trust.PENDING and waves.needs(bucket, new)
    )
    if pending:
        raise refuse(
            f"no approved machine of channel {channel} needs {version}",
            f"{count(pending)} could count after `proa machines approve --all`. "
            "Check them first with `proa machines --trust pending`.",
        )
    if any(waves.needs(bucket, new) for bucket in buckets):
        return  # they are off, and the first one to return begins
    hint = f"To offer it to the machines that will come: proa channel set {channel} {version}"
    raise refuse(f"no machine of channel {channel} needs {version}", hint)


def _canaries(db: Connection, rollout: Rollout) -> tuple[str, ...]:
    """Return the IDs of the first wave's machines: this server's own, and the owner's choice."""
    hosts = machines.labelled(db, SERVER_LABEL)
    own = [host.machine_id for host in hosts if not _problem_of_canary(db, rollout, host)]
    canaries = [_canary(db, rollout, name) for name in rollout.rules.canaries]
    return tuple(dict.fromkeys([*own, *canaries]))


def _canary(db: Connection, rollout: Rollout, name: str) -> str:
    """Return the ID of a machine that the owner has named as a canary, if it can be one."""
    machine = find_machine(db, name)
    if problem := _problem_of_canary(db, rollout, machine):
        raise UserError(
            printable(f"{machine.name} cannot be a canary: it {problem}"),
            hint="`proa why MACHINE` tells more.",
            kind=ErrorKind.WRONG_STATE,
        )
    return machine.machine_id


def _problem_of_canary(db: Connection, rollout: Rollout, machine: Machine) -> str:
    if machine.group_name not in channels.followers(db, rollout.channel):
        return "follows another channel"
    if machine.trust is Trust.PENDING:
        return "is not approved"
    if machine.pin:
        return "is pinned"
    if machine.missing:
        return f"was last seen at {machine.last_seen}"
    if not variants.fits(machine, rollout.variants):
        return f"cannot get {rollout.version} in its variant"
    if waves.stage_of(machine, rollout) is not Stage.WAITING:
        return f"does not need {rollout.version}"
    return ""


def _check_can_continue(context: RequestContext, rollout: Rollout, force: bool) -> None:
    name = f"the rollout of {rollout.version}"
    if rollout.state is RolloutState.TAKEN_BACK:
        hint = f"To try again: proa rollout start {rollout.channel} {rollout.version}"
        raise UserError(f"{name} was taken back", hint=hint, kind=ErrorKind.WRONG_STATE)
    if rollout.state is RolloutState.DONE:
        raise UserError(f"{name} is done", kind=ErrorKind.WRONG_STATE)
    if rollout.state is RolloutState.RUNNING and not force:
        hint = f"To end wave {rollout.wave} although it has not passed, add --force."
        raise UserError(f"{name} is running", hint=hint, kind=ErrorKind.WRONG_STATE)
    if rollout.version in context.catalogue().withdrawn:
        raise UserError(f"{rollout.version} was withdrawn", kind=ErrorKind.WRONG_STATE)
