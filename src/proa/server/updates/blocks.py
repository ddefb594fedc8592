"""Decide whether failures in a group keep its machines from starting their channel's version.

A block is never stored. It is derived from the events, so it ends as soon as its cause does. The
version of a rollout is never blocked, because the rollout's rules decide about it.

Clusters apply the same rule without a server, in ``machine.reboot.blocks``. A test compares both.
"""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection

from proa.server.model import Trust
from proa.server.store import channels, events, machines, settings
from proa.server.store.events import VerdictReport
from proa.wire import health
from proa.wire.health import Verdict

_RESUMED = "resumed/"
"""The prefix of each group's setting with the ID of the last event to ignore."""
_ACCEPTED = "accepted/"
"""The prefix of each channel's setting with a version, and the last event to ignore for it."""


def blocking(reports: Sequence[VerdictReport], machine_id: str = "") -> VerdictReport | None:
    """Return the report that blocks a machine, given the reports in chronological order.

    A machine whose own result blocks the group may try again, because that can end the block.
    """
    failed: dict[str, VerdictReport] = {}
    doubts: dict[VerdictReport, None] = {}  # a report may arrive twice
    for report in reports:
        if report.verdict is Verdict.GOOD:
            failed.pop(report.machine_id, None)
            doubts.clear()
        elif report.verdict is Verdict.BAD:
            failed[report.machine_id] = report
        else:
            doubts[report] = None
    causes = list(failed.values())
    if not causes and len(doubts) >= health.MAX_INCONCLUSIVE:
        causes = list(doubts)
    if not causes or any(cause.machine_id == machine_id for cause in causes):
        return None
    return causes[-1]


def explain(
    verdicts: Sequence[VerdictReport], group: str, version: str, machine_id: str = ""
) -> str:
    """Return why a machine of a group must not start a version after these reports, or ""."""
    cause = blocking(verdicts, machine_id) if verdicts else None
    if cause is None:
        return ""
    command = f"proa reboots resume {group}"
    doubtful = cause.verdict is Verdict.INCONCLUSIVE
    return health.block(version, cause.name, cause.reason, command, inconclusive=doubtful)


def reason(db: Connection, group: str, version: str, machine_id: str = "") -> str:
    """Return why a machine of a group must not start a version, or ""."""
    return explain(reports(db, group, version), group, version, machine_id)


def reports(db: Connection, group: str, version: str) -> list[VerdictReport]:
    """Return the verdicts that count. Pending machines count only if the group has no others."""
    if not events.has_rollbacks(db, version):
        return []
    has_only_pending = all(
        bucket.trust is Trust.PENDING for bucket in machines.buckets(db, [group])
    )
    ignored_until = int(settings.get(db, _RESUMED + group) or 0)
    channel = channels.followed(db).get(group)
    accepted = (settings.get(db, _ACCEPTED + channel.name) if channel else None) or ""
    accepted_version, _, last_event = accepted.partition(" ")
    if accepted_version == version:
        ignored_until = max(ignored_until, int(last_event))
    return events.reports(db, group, version, ignored_until, pending=has_only_pending)


def accept(db: Connection, channel: str, version: str) -> None:
    """Ignore the failures so far when deciding about a channel's version."""
    settings.save(db, _ACCEPTED + channel, f"{version} {events.last_id(db)}")


def resume(db: Connection, group: str) -> None:
    """Ignore all failures that a group's machines have reported so far."""
    settings.save(db, _RESUMED + group, events.last_id(db))
