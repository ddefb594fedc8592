"""Decide from the verdicts of its machines whether a group may start a version.

A block is never stored. It follows from the events, so it ends as soon as it is no longer true.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from proa.server.store import OUR_APP, Store
from proa.wire import health
from proa.wire.health import Verdict
from proa.wire.omaha import ErrorCode, EventResult

_RESUMED = "resumed/"
"""The prefix of the settings with the last event of each group that does not count any more."""

_VERDICTS = {EventResult.ERROR: Verdict.BAD, EventResult.DEFERRED: Verdict.INCONCLUSIVE}


@dataclass(frozen=True)
class Report:
    """The verdict of a machine on a version."""

    machine_id: str
    name: str
    verdict: Verdict
    reason: str = ""


def blocking(reports: Sequence[Report], machine_id: str = "") -> Report | None:
    """Return the report that keeps a machine from starting a version. The oldest comes first.

    A machine whose own result blocks the group may try again, because that can end the block.
    """
    failed: dict[str, Report] = {}
    doubts: dict[Report, None] = {}  # a report may arrive twice
    for report in reports:
        if report.verdict is Verdict.GOOD:
            failed.pop(report.machine_id, None)
            doubts.clear()
        elif report.verdict is Verdict.BAD:
            failed[report.machine_id] = report
        else:
            doubts[report] = None
    found = list(failed.values()) or list(doubts if len(doubts) >= health.MAX_INCONCLUSIVE else ())
    return found[-1] if found and all(one.machine_id != machine_id for one in found) else None


def reason(store: Store, group: str, version: str, machine_id: str = "") -> str:
    """Return why a machine of a group must not start a version, or ""."""
    found = blocking(_reports(store, group, version), machine_id)
    if found is None:
        return ""
    command, doubtful = f"proa reboots resume {group}", found.verdict is Verdict.INCONCLUSIVE
    return health.block(version, found.name, found.reason, command, inconclusive=doubtful)


def _reports(store: Store, group: str, version: str) -> list[Report]:
    """Return the group's rollbacks from a version, and the good results that can cancel them."""
    select = (
        "SELECT e.id, machine_id, m.alias, e.result, e.reason FROM event e CROSS JOIN machine m "
        "USING (app_id, machine_id) WHERE m.group_name = ? AND "
    )
    rollbacks = store.rows(
        f"{select} e.error_version = ? AND e.errorcode IN (?, ?) AND e.id > ?",
        *(group, version, ErrorCode.ROLLBACK, ErrorCode.UPDATE_DEFERRED_FOR_BACKOFF),
        int(store.setting(_RESUMED + group) or 0),
    )
    # update_engine also defers updates, but gives no reason.
    rows = [row for row in rollbacks if row["result"] == EventResult.ERROR or row["reason"]]
    good = f"{select} e.version = ? AND e.result = 2 AND e.id > ?"
    for row in list(rows):
        values = (group, version, row["id"])
        if row["result"] == EventResult.ERROR:
            own = f"{good} AND app_id = ? AND machine_id = ?"
            rows += store.rows(own, *values, OUR_APP, row["machine_id"])
        else:
            rows += store.rows(f"{good} ORDER BY e.id LIMIT 1", *values)
    return [
        Report(machine, alias or machine, _VERDICTS.get(result, Verdict.GOOD), text)
        for _, machine, alias, result, text in sorted(map(tuple, rows))
    ]


def resume(store: Store, group: str, now: datetime) -> None:
    """Let a group start versions again, whatever its machines have reported so far."""
    with store.transaction():
        store.save_setting(_RESUMED + group, str(_last_event(store)))
        store.add_activity("group", group, "may start failed versions again", now)


def after_removal(store: Store) -> None:
    """Let new events count although SQLite gives them the numbers of deleted ones."""
    store.run(
        "UPDATE setting SET value = ?1 WHERE name GLOB ?2 AND CAST(value AS INTEGER) > ?1",
        *(_last_event(store), f"{_RESUMED}*"),
    )


def _last_event(store: Store) -> int:
    return int(store.rows("SELECT coalesce(max(id), 0) FROM event")[0][0])
