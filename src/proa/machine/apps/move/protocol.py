"""The steps of a move, and the entries in the fleet's map that decide it. No disk or network.

Only the source decides, by one write of its map: :func:`commit` or :func:`abort`. Until it commits,
it may run the application again at any time. The destination runs it only after it has seen the
commit. Once it has promised to, it keeps the data until it sees a decision, however long it takes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from proa.wire.fleet_map import Copy, FleetMap


@dataclass(frozen=True, kw_only=True)
class Move:
    """One attempt to move an application."""

    app: str
    source: str
    destination: str
    epoch: int
    """The destination's entry reaches it with the decision."""


class Decision(Enum):
    """What a map says about a move."""

    OPEN = auto()
    COMMITTED = auto()
    ABORTED = auto()


class Step(Enum):
    """What a machine does next."""

    # The source
    OFFER = auto()  # agree on the move, and record it
    COPY = auto()
    STOP = auto()
    COPY_REST = auto()
    AWAIT_PROMISE = auto()
    COMMIT = auto()
    RETIRE = auto()
    ABORT = auto()
    RESUME = auto()
    # The destination
    ACCEPT = auto()  # reserve the move in the map, and record it
    RECEIVE = auto()
    REHEARSE = auto()  # start the application, cut off from the outside
    PROMISE = auto()
    AWAIT_DECISION = auto()
    OPEN = auto()
    DISCARD = auto()
    SUSPEND = auto()  # stop the application, and keep its data
    # Both
    FORGET = auto()


_AFTER_SUCCESS: Mapping[Step, Step] = {
    Step.OFFER: Step.COPY,
    Step.COPY: Step.STOP,
    Step.STOP: Step.COPY_REST,
    Step.COPY_REST: Step.AWAIT_PROMISE,
    Step.AWAIT_PROMISE: Step.COMMIT,
    Step.RETIRE: Step.FORGET,
    Step.ACCEPT: Step.RECEIVE,
    Step.RECEIVE: Step.REHEARSE,
    Step.REHEARSE: Step.PROMISE,
    Step.PROMISE: Step.AWAIT_DECISION,
    Step.OPEN: Step.FORGET,
    Step.DISCARD: Step.FORGET,
}
_LAST = (Step.RETIRE, Step.OPEN, Step.DISCARD, Step.SUSPEND, Step.FORGET)


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What a machine has on its disk about a move that it has recorded."""

    is_source: bool
    decision: Decision
    has_promised: bool = False
    has_opened: bool = False


def recovery(facts: Facts | None) -> Step | None:
    """Return the step with which a machine ends a move, also after a power cut."""
    if facts is None:
        return None
    if facts.is_source:
        return Step.RETIRE if facts.decision is Decision.COMMITTED else Step.ABORT
    if facts.has_opened:  # it may have accepted writes, whatever the map says by now
        return Step.OPEN
    if not facts.has_promised or facts.decision is Decision.ABORTED:
        return Step.DISCARD
    return Step.OPEN if facts.decision is Decision.COMMITTED else Step.SUSPEND


def after(step: Step, facts: Facts | None, *, has_failed: bool) -> Step | None:
    """Return the next step, or None. A record that is left gets a :func:`recovery` later."""
    if step is Step.ABORT:  # even if the disk is full
        return Step.RESUME
    if step is Step.RESUME:
        is_decided = facts is not None and facts.decision is not Decision.OPEN
        return Step.FORGET if is_decided and not has_failed else None
    if not has_failed and step in _AFTER_SUCCESS:
        return _AFTER_SUCCESS[step]
    return None if step in _LAST else recovery(facts)


# --- The map ------------------------------------------------------------------------------------


def entry(known: FleetMap, app: str, machine: str) -> Copy:
    """Return a machine's entry, or one that says that it lacks the application."""
    return known.apps.get(app, {}).get(machine, Copy(serial=0, is_removed=True))


def propose(known: FleetMap, app: str, source: str, destination: str) -> Move:
    """Return a new attempt. Its reservation outranks the abort of any earlier one."""
    epoch = entry(known, app, destination).epoch + 3
    return Move(app=app, source=source, destination=destination, epoch=epoch)


def reserve(known: FleetMap, move: Move) -> FleetMap:
    """Return the change with which the destination accepts a move."""
    return _without_arrival(known, move, move.epoch - 1)


def abort(known: FleetMap, move: Move) -> FleetMap:
    """Return the change with which the source keeps the application, unless it has decided."""
    if entry(known, move.app, move.destination).epoch >= move.epoch:
        return FleetMap()
    return _without_arrival(known, move, move.epoch)


def commit(known: FleetMap, move: Move) -> FleetMap:
    """Return the change with which the source gives the application up."""
    own = entry(known, move.app, move.source)
    copies = {
        move.source: replace(own, epoch=own.epoch + 1, moved_to=move.destination),
        move.destination: replace(own, epoch=move.epoch),
    }
    return FleetMap(apps={move.app: copies})


def decision(known: FleetMap, move: Move, *, is_source: bool) -> Decision:
    """Return what a machine's map says. Each machine goes by its own entry."""
    arrived = entry(known, move.app, move.destination)
    if is_source and entry(known, move.app, move.source).moved_to:
        return Decision.COMMITTED
    if arrived.epoch < move.epoch:
        return Decision.OPEN
    return Decision.COMMITTED if arrived.runs and not is_source else Decision.ABORTED


def _without_arrival(known: FleetMap, move: Move, epoch: int) -> FleetMap:
    """A destination that the application has left before keeps forwarding its requests."""
    earlier = entry(known, move.app, move.destination)
    absent = replace(earlier, epoch=epoch, serial=0, is_removed=not earlier.moved_to)
    return FleetMap(apps={move.app: {move.destination: absent}})
