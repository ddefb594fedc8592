"""Find the rollouts that do not advance by themselves."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from proa.server.model import Rollout, RolloutState
from proa.server.monitoring.issue import Issue, IssueKind, Level
from proa.server.monitoring.problems.snapshot import FleetSnapshot
from proa.server.store import channels
from proa.server.updates import rollout_summary, rollout_timing


def find(snapshot: FleetSnapshot) -> Iterator[Issue]:
    """Yield the rollouts that have halted or stand still, and those that are queued behind them."""
    for rollout in snapshot.rollouts.values():
        if issue := _halted(snapshot, rollout):
            yield issue
            if queued := channels.queued_rollouts(snapshot.db).get(rollout.channel):
                yield _blocked(queued, rollout)


def _halted(snapshot: FleetSnapshot, rollout: Rollout) -> Issue | None:
    summary = rollout_summary.summary(rollout)
    # Only a person ends a stop or approves a wave, so each new one is news.
    occurrence = f"{rollout.changed_at} {rollout.reason}".strip()
    match rollout.state:
        case RolloutState.STOPPED:
            issue = _issue(rollout, IssueKind.ROLLOUT_STOPPED, summary)
            return replace(issue, level=Level.BAD, occurrence=occurrence)
        case RolloutState.NEEDS_APPROVAL:
            issue = _issue(rollout, IssueKind.ROLLOUT_NEEDS_APPROVAL, summary)
            command = f"proa rollout continue {rollout.channel}"
            return replace(issue, command=command, occurrence=occurrence)
        case RolloutState.PAUSED:
            return _issue(rollout, IssueKind.ROLLOUT_PAUSED, summary)
    if overdue := rollout_timing.overdue(snapshot.db, rollout):
        return _issue(rollout, IssueKind.ROLLOUT_OVERDUE, overdue)
    return None


def _blocked(queued: Rollout, current: Rollout) -> Issue:
    text = (
        f"The rollout of {queued.version} on {queued.channel} cannot begin, "
        f"because that of {current.version} does not advance."
    )
    command = f"proa rollout start {queued.channel} {queued.version} --now"
    return replace(_issue(queued, IssueKind.ROLLOUT_BLOCKED, text), command=command)


def _issue(rollout: Rollout, kind: IssueKind, text: str) -> Issue:
    return Issue(
        id=f"rollout/{rollout.channel}/{rollout.version}",
        kind=kind,
        level=Level.WARN,
        text=text,
        command="proa rollout",
        topic="rollout",
        filters={"channel": rollout.channel},
        channel=rollout.channel,
    )
