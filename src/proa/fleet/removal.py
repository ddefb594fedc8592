"""`proa machines remove` in a fleet's directory: take away a machine's access to the others."""

from __future__ import annotations

from collections.abc import Collection

from proa.fleet import directory, maps, plan_network, session
from proa.fleet.directory import Fleet
from proa.progress import Progress
from proa.wire.errors import ErrorKind, UserError


def remove_machines(fleet: Fleet, names: Collection[str], progress: Progress) -> set[str]:
    """Remove machines from the private network and the fleet's file. Return those that it knew.

    The first machine can only be replaced.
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
        directory.forget_machines(leaving)
    return listed | change.machines.keys()
