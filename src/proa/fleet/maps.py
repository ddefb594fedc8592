"""Merge the maps of a fleet's machines, and give each the result."""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from proa.fleet import session
from proa.fleet.directory import Fleet
from proa.fleet.session import Session
from proa.progress import Report, ignore
from proa.ssh.machines import Machine
from proa.wire import fleet_map, tasks
from proa.wire.errors import UserError
from proa.wire.fleet_map import FleetMap
from proa.wire.tasks import State

_ALWAYS_ASKED = 3
"""So many machines get every change, so that the next command finds it without asking all."""
_ROUNDS = 3
_NO_CHANGE = FleetMap()


@dataclass(frozen=True)
class Relayed:
    """The result of a relay."""

    fleet_map: FleetMap
    missed: dict[str, str]
    """Why a machine lacks the map, or has not applied it."""


def merged(states: Iterable[State]) -> FleetMap:
    """Return all that these machines know."""
    maps = (fleet_map.valid_part(state.network.fleet_map) for state in states)
    return functools.reduce(fleet_map.merge, maps, FleetMap())


def relay(
    machines: Session,
    change: FleetMap = _NO_CHANGE,
    warn: Report = ignore,
    *,
    repairs: bool = False,
) -> Relayed:
    """Give the session's machines a change and each other's news, and update their states.

    It warns about each machine that was asked and does not have the result.
    """
    known = fleet_map.merge(merged(machines.states.values()), change)
    missed = {
        name: why for name, why in machines.unreachable.items() if name not in machines.states
    }
    behind = list(machines.states)
    for _ in range(_ROUNDS):  # an answer has news if the machine has changed since it was asked
        task = tasks.MergeMap(known, repairs)
        with ThreadPoolExecutor(8) as pool:
            answers = {name: pool.submit(_merge, machines.machines[name], task) for name in behind}
        for name, answer in answers.items():
            try:
                state = machines.states[name]
                network = replace(state.network, fleet_map=answer.result())
                machines.states[name] = replace(state, network=network)
            except UserError as error:
                missed[name] = error.message
        known = fleet_map.merge(known, merged(machines.states.values()))
        behind = [name for name in _lacking(machines, known) if name not in missed]
        repairs = False
    for name, reason in missed.items():
        warn(
            f"warning: {name} has not got the fleet's map: {reason}\n"
            "  It gets it from the other machines when it reaches them, or from `proa deploy`."
        )
    return Relayed(known, missed)


def _lacking(machines: Session, known: FleetMap) -> list[str]:
    return [name for name, state in machines.states.items() if merged([state]) != known]


def _merge(machine: Machine, task: tasks.MergeMap) -> FleetMap:
    try:
        return tasks.decode(FleetMap, json.loads(machine.run(task)))
    except (TypeError, ValueError) as error:
        raise UserError(f"cannot read the map of {machine.name}: {error}") from None


def ask(machines: Session, names: Iterable[str]) -> None:
    """Get the states that a session lacks. A machine that answers wrongly counts as unreachable."""
    asked = machines.states.keys() | machines.unreachable.keys()
    wanted = {*names} - asked
    new = [name for name in machines.fleet.in_order() if name in wanted]
    try:
        machines.ask(new)
    except UserError:
        for name in new:
            try:
                machines.ask([name])
            except UserError as error:
                machines.unreachable[name] = error.message


def concerned(known: FleetMap, app: str) -> set[str]:
    """Return the machines of an application, and of those with which it shares a port."""
    related = {app}
    for owner, copies in known.apps.items():
        clients = {name for copy in copies.values() for share in copy.shares for name in share.apps}
        if owner == app:
            related |= clients
        elif app in clients:
            related.add(owner)
    return {machine for name in related for machine in known.copies(name)}


@contextlib.contextmanager
def around(fleet: Fleet | None, app: str, names: Collection[str], warn: Report) -> Iterator[None]:
    """Relay the map before and after the block changes an application on the machines ``names``.

    Machines that this does not concern fetch the change from the others.
    """
    if fleet is None or len(fleet.machines) < 2 or fleet.machines.keys().isdisjoint(names):
        yield
        return
    with session.opened(fleet) as machines:
        ask(machines, [*names, *fleet.in_order()[:_ALWAYS_ASKED]])
        ask(machines, concerned(merged(machines.states.values()), app))
        known = merged(machines.states.values())
        if not known.machines:  # `proa deploy` has not connected this fleet yet
            yield
            return
        if _lacking(machines, known):
            relay(machines)
        yield
        relayed = relay(machines)
        ask(machines, concerned(relayed.fleet_map, app))
        if relayed.missed or machines.unreachable or _lacking(machines, relayed.fleet_map):
            relay(machines, warn=warn)
