"""Decide which problems get a message. Pure functions.

A problem gets one when it begins, when it becomes worse, and when it has ended. If it keeps coming
back, it must stay away for longer before it counts as ended.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from proa.server.monitoring.issue import Issue, IssueKind, Level

QUIET = (timedelta(), timedelta(hours=1), timedelta(hours=6))
"""How long a problem must be gone to count as ended: at first, and after each relapse."""
REMEMBERED = timedelta(days=1)
"""A problem that returns within this time after its end is a relapse."""

# The first cannot be delivered, and the second cannot be stored.
_NOT_QUEUED = (IssueKind.WEBHOOK_FAILING, IssueKind.DATABASE_FAILING)
# These keep the server from seeing other problems, which may go on.
_BLINDING = (IssueKind.DATABASE_DAMAGED, IssueKind.REPOSITORY_UNREADABLE)


@dataclass(frozen=True)
class Announced:
    """A problem that has had a message."""

    issue: Issue
    """The problem as the last message had it."""
    relapses: int = 0
    """How often it has returned soon after its end."""
    gone_since: datetime | None = None
    """When it disappeared, if it has."""
    ended_at: datetime | None = None
    """When its end was announced, if it was."""


@dataclass(frozen=True)
class Notification:
    """A problem that needs a message."""

    issue: Issue
    has_ended: bool = False


def step(
    before: Mapping[str, Announced], issues: Sequence[Issue], now: datetime
) -> tuple[dict[str, Announced], list[Notification]]:
    """Return the announced problems by ID, and the messages to send."""
    present = {issue.id: issue for issue in issues if issue.kind not in _NOT_QUEUED}
    is_blind = any(issue.kind in _BLINDING for issue in issues)
    after = {}
    due = []
    for key, issue in present.items():
        announced = before.get(key)
        if announced is None:
            after[key] = Announced(issue)
        elif announced.ended_at:
            after[key] = Announced(issue, relapses=announced.relapses + 1)
        elif _needs_message(announced.issue, issue):
            after[key] = Announced(issue, relapses=announced.relapses)
        else:
            after[key] = replace(announced, gone_since=None)
            continue
        due.append(Notification(issue))
    for key, announced in before.items():
        if key in present or (announced.ended_at and now - announced.ended_at >= REMEMBERED):
            continue
        after[key] = announced if announced.ended_at or is_blind else _while_gone(announced, now)
        if after[key].ended_at and not announced.ended_at:
            due.append(Notification(announced.issue, has_ended=True))
    return after, due


def _needs_message(announced: Issue, issue: Issue) -> bool:
    is_worse = announced.level is Level.WARN and issue.level is Level.BAD
    return is_worse or (announced.kind, announced.occurrence) != (issue.kind, issue.occurrence)


def _while_gone(announced: Announced, now: datetime) -> Announced:
    since = announced.gone_since or now
    # A problem with an occurrence is ended by a person, so it cannot flap.
    relapses = 0 if announced.issue.occurrence else min(announced.relapses, len(QUIET) - 1)
    has_ended = now - since >= QUIET[relapses]
    return replace(announced, gone_since=since, ended_at=now if has_ended else None)
