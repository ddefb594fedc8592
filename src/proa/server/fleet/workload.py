"""What a machine ran before and after its last update."""

from __future__ import annotations

from dataclasses import dataclass

from proa.server.fleet.context import Fleet, find_machines
from proa.server.store import events
from proa.wire import comparison
from proa.wire.comparison import Part as Part
from proa.wire.health import Verdict


@dataclass(frozen=True)
class Workload:
    """The parts that a verdict has compared, the worse ones first. `omitted` more did not fit."""

    at: str
    version: str
    verdict: Verdict
    parts: list[Part]
    omitted: int


def workload(fleet: Fleet, machine: str) -> Workload | None:
    """Return the workload of a machine before and after its last update.

    The result is null unless the machine has sent it with its last verdict.
    """
    with fleet.store.read() as db:
        latest = max(find_machines(db, machine), key=lambda one: one.last_seen)
        found = events.last_comparison(db, latest.machine_id)
    if found is None or (loaded := comparison.load(found[1])) is None:
        return None
    outcome, (parts, omitted) = found[0], loaded
    parts.sort(key=lambda part: not part.worse)
    return Workload(outcome.at, outcome.version, outcome.verdict, parts, omitted)
