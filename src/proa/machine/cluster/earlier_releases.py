"""Share a group's configuration with machines that still run an earlier release."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proa.machine.cluster import group
from proa.machine.cluster.etcd import Etcd, KeyValue
from proa.machine.cluster.group import INTERRUPTED, MAX_TRIES, Group

if TYPE_CHECKING:
    from proa.machine.cloudconfig.changes import Change

CANNOT_DECRYPT = "its release cannot read encrypted versions; update it, or push the document again"


def is_older(description: KeyValue) -> bool:
    """Return whether a machine's release neither decrypts versions nor runs changed scripts."""
    return "format" not in description.document


def warning(change: Change, machines: str) -> str:
    """Return how the older release on these ``machines`` treats a change differently, or ""."""
    # Only a push needs these, and the cluster's service stays in memory.
    from proa.machine.cloudconfig.apply import added
    from proa.machine.cloudconfig.changes import RunScript, SetMounts, Trust, WriteFile

    match change:
        case RunScript(only_once=True):
            reason = "if a script with this name has run there before"
            return f"the older release on {machines} skips {change.describe()} {reason}"
        case WriteFile() | Trust() | SetMounts() if added.is_separate(change):
            what = change.describe().partition(" (")[0]
            return f"the older release on {machines} replaces the machine's own {what}"
    return ""


async def forgive_interruption(etcd: Etcd, state: Group) -> None:
    """Retry after an interruption that an older release has recorded as a failure."""
    number = state.newest
    failure = state.failed.get(number)
    # Those releases record nothing but this sentence.
    if failure is None or failure.reason != INTERRUPTED:
        return
    if state.tries(failure.machine, number) < MAX_TRIES:
        await group.to_retry(etcd, state, f"failed/{number}", number, failure.machine, INTERRUPTED)
