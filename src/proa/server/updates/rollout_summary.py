"""Describe a rollout's state, and what it waits for, in sentences."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection

from proa.server.model import (
    Rollout,
    RolloutState,
    Stage,
)
from proa.server.store import channels
from proa.server.updates import waves
from proa.server.updates.evidence import Evidence
from proa.server.updates.waves import Tally, among
from proa.wire.words import count, duration

_ONGOING = {
    Stage.OFFERED: "downloading",
    Stage.STAGED: "staged",
    Stage.ON_TRIAL: "on trial",
    Stage.COMMITTED: "healthy for a shorter time",
    Stage.UNREACHABLE: "unreachable",
}


def summary(rollout: Rollout) -> str:
    """Return the state of a rollout as a sentence."""
    name = f"The rollout of {rollout.version} on {rollout.channel}"
    wave = f"wave {rollout.wave} of {rollout.last_wave}"
    where = f"in {wave}"
    if rollout.final_wave:
        wave = f"wave {rollout.final_wave} of {rollout.final_wave}"
        where = "after its last wave" if rollout.was_done else f"in {wave}"
    return {
        RolloutState.QUEUED: f"{name} is queued.",
        RolloutState.RUNNING: f"{name} is in {wave}.",
        RolloutState.NEEDS_APPROVAL: f"{name} has passed {wave}, and needs an approval.",
        RolloutState.PAUSED: f"{name} is paused {where}: {rollout.reason}.",
        RolloutState.STOPPED: f"{name} is stopped {where}: {rollout.reason}.",
        RolloutState.DONE: f"{name} is done.",
        RolloutState.TAKEN_BACK: f"{name} was taken back to {rollout.previous}.",
        RolloutState.REPLACED: f"{name} was replaced.",
    }[rollout.state]


def waits_for(
    db: Connection, evidence: Evidence, counts: Sequence[Tally], running: int, may_return: bool
) -> str:
    """Return what must happen next, or "".

    ``running`` is the number of machines that run the version. ``may_return`` is whether the owner
    has signed the downgrade.
    """
    rollout = evidence.rollout
    go_on = f"`proa rollout continue {rollout.channel}`"
    back = f"`proa rollout back {rollout.channel}`"
    match rollout.state:
        case RolloutState.QUEUED:
            first = channels.current_rollouts(db)[rollout.channel]
            now = f"`proa rollout start {rollout.channel} {rollout.version} --now`"
            return f"It begins when the rollout of {first.version} is done, or with {now}."
        case _ if not rollout.current:
            return ""
        case RolloutState.RUNNING:
            return _last_machines(evidence) if rollout.final_wave else _open_wave(evidence)
        case RolloutState.DONE if evidence.waiting:
            return (
                f"Latecomers get {rollout.version} as more machines are healthy with it: "
                f"{count(evidence.waiting)} still to go."
            )
        case RolloutState.NEEDS_APPROVAL:
            size = count(waves.total(counts[rollout.wave : rollout.wave + 1]).total())
            return f"To approve wave {rollout.wave + 1} with {size}, run {go_on}."
        case RolloutState.PAUSED:
            return (
                "It continues when these machines recover. If the release is to blame, start a "
                f"fixed one or run {back}. If not, run {go_on}."
            )
        case RolloutState.STOPPED:
            return f"No more machines get it. Start a fixed release, or run {back} or {go_on}."
        case RolloutState.TAKEN_BACK if not running:
            return f"No machine runs {rollout.version} any more."
        case RolloutState.TAKEN_BACK if may_return:
            return f"{count(running)} still to return to {rollout.previous}."
        case RolloutState.TAKEN_BACK:
            sign = f"`proa repo allow-back {rollout.version} --to {rollout.previous}`"
            return f"To return {count(running)} to {rollout.previous}, sign that with {sign}."
    return ""


def _open_wave(evidence: Evidence) -> str:
    """Return what the open wave waits for."""
    rollout = evidence.rollout
    open_wave = evidence.open_wave
    subject = _next_milestone(rollout)
    time = duration(rollout.rules.healthy_seconds)
    if names := evidence.awaited_variants:
        which = " and one with ".join(names)
        return f"{subject} waits for a machine with {which} to be healthy for {time}."
    if not evidence.awaited:
        return (
            f"{subject} waits for a machine that can update: all are unreachable or delayed. "
            f"To go on without them, run `proa rollout continue {rollout.channel} --force`."
        )
    if rollout.reached is not None:
        undecided = count(among(open_wave, waves.UNDECIDED))
        time = duration(rollout.rules.silent_seconds)
        return f"{subject} waits up to {time} for the verdicts of {undecided} that could stop it."
    parts = [f"{evidence.proved[rollout.wave]:,} so far"]
    if to_come := evidence.awaited - evidence.members:
        what = "waiting for a check or their window" if evidence.with_window else "about to check"
        parts.append(f"{to_come:,} {what}")
    parts += _ongoing(open_wave)
    return (
        f"{subject} waits for {count(evidence.needed)} of wave {rollout.wave} to be healthy for "
        f"{time}: {', '.join(parts)}."
    )


def _last_machines(evidence: Evidence) -> str:
    """Return what the end of a rollout waits for after its final wave has passed."""
    left = evidence.unfinished
    force = f"To end it now, run `proa rollout continue {evidence.rollout.channel} --force`."
    if not left:
        delayed = count(evidence.total[Stage.DELAYED])
        return f"The end waits for {delayed} that took too long to start the version. {force}"
    return f"The end waits for {count(left.total())}: {', '.join(_ongoing(left))}."


def _next_milestone(rollout: Rollout) -> str:
    is_last = rollout.final_wave or rollout.wave == rollout.last_wave
    return "The end" if is_last else f"Wave {rollout.wave + 1}"


def _ongoing(counts: Tally) -> list[str]:
    return [f"{counts[stage]:,} {text}" for stage, text in _ONGOING.items() if counts[stage]]
