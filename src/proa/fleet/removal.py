"""`proa machines remove` in a fleet's directory: take away a machine's access to the others."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from dataclasses import replace

from proa.fleet import access, cluster, desired, directory, maps, plan_network, session
from proa.fleet.directory import Fleet
from proa.fleet.first_machine import inputs
from proa.fleet.session import Session
from proa.progress import Progress
from proa.wire.errors import ErrorKind, UserError
from proa.wire.fleet_map import FleetMap
from proa.wire.tasks import MergeMap


def remove_machines(
    fleet: Fleet, names: Collection[str], progress: Progress, ids: Collection[str] = ()
) -> set[str]:
    """Remove machines from the network, the cluster and the fleet's file. Return those it knew.

    ``ids`` are their machine IDs, as far as they are known. The first machine can only be replaced.
    """
    leaving = {*names} - {fleet.first}
    listed = leaving & fleet.machines.keys()
    if not leaving:
        return set()
    with session.opened(fleet) as machines:
        with progress.announce("Removing it from the private network"):
            maps.ask(machines, fleet.machines.keys() - leaving)
            known = maps.merged(machines.states.values())
            change = plan_network.removal(known, leaving)
            if not (listed or change.machines):
                return set()
            is_needed = bool(known.machines or machines.unreachable)
            missed = maps.relay(machines, change, progress.warn).missed if is_needed else {}
        if not machines.states.keys() - missed.keys():
            raise UserError(
                f"{', '.join(sorted(leaving))} can still use the private network: no other machine"
                " has got the change",
                hint="when `proa ssh` reaches one of them, repeat this command for each name",
                kind=ErrorKind.UNREACHABLE,
            )
        has_cluster = any(state.cluster.joined_through for state in machines.states.values())
        if has_cluster:
            addresses = (peer.address for name, peer in known.machines.items() if name in leaving)
            with access.api(fleet) as server:
                cluster.expel(server, {*ids, *addresses})
        directory.forget_machines(leaving)
        if has_cluster:
            _leave_cluster(machines, listed, progress)
    return listed | change.machines.keys()


def _stop_applications(machines: Session, name: str) -> None:
    """Tell a machine that still answers of its removal. The others no longer talk to it."""
    entry = maps.merged(machines.states.values()).machines.get(name)
    if entry and name in machines.machines:
        with contextlib.suppress(UserError):
            machines.machines[name].run(MergeMap(FleetMap(machines={name: entry})))


def _leave_cluster(machines: Session, names: Collection[str], progress: Progress) -> None:
    with progress.announce("Removing it from the cluster"):
        for name in names:
            cluster.dismiss(machines, name)
            _stop_applications(machines, name)
    fleet = machines.fleet = directory.load()
    wanted = desired.read(fleet, inputs.collect(fleet.directory), {})
    # The recipe may have changes that are not deployed yet.
    running = {state.cluster.kubernetes for state in machines.states.values()} - {""}
    failures = cluster.update(machines, replace(wanted, kubernetes=tuple(running)), progress)
    for name, failure in failures.items():
        problem, _, hint = failure.partition("\n  ")
        raise UserError(f"{name} {problem}", hint=hint or "`proa deploy` finishes the removal")
