"""The history of a machine: its updates, its health, and what people have done to it."""

from __future__ import annotations

from dataclasses import dataclass

from proa.server.context import RequestContext, find_machine
from proa.server.model import UpdateOutcome
from proa.server.store import activity, events
from proa.wire.health import Verdict

MAX_ENTRIES = 50


@dataclass(frozen=True)
class HistoryEntry:
    """Something that has happened to a machine."""

    at: str
    text: str
    actor: str = ""
    """Who did it. It is empty if the machine has reported it."""


def machine_history(context: RequestContext, machine: str) -> list[HistoryEntry]:
    """List the last 50 updates, changes of health and changes by people, the newest first."""
    with context.store.read() as db:
        stored = find_machine(db, machine)
        logged = activity.of_machine(db, stored.machine_id, MAX_ENTRIES)
        outcomes = events.outcomes(db, stored.machine_id)
    entries = [HistoryEntry(entry.at, entry.text, entry.actor) for entry in logged]
    # A large fleet soon displaces a machine's reports from the activity log, but not its verdicts.
    reported = [entry.at for entry in logged if entry.kind == activity.REPORT]
    for outcome in outcomes:
        if not reported or outcome.at < min(reported):
            entries.append(HistoryEntry(outcome.at, _describe(outcome)))
    entries.append(HistoryEntry(stored.first_seen, "first contacted the server"))
    return sorted(entries, key=lambda entry: entry.at, reverse=True)[:MAX_ENTRIES]


def _describe(outcome: UpdateOutcome) -> str:
    if outcome.verdict is Verdict.GOOD:
        return f"updated to {outcome.version}"
    return f"rolled back from {outcome.version}: {outcome.sentence}".removesuffix(": ")
