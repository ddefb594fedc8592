"""Let the update server trust a machine's key."""

from __future__ import annotations

import time

from proa.client.http import Client
from proa.fleet import access, cluster
from proa.fleet.directory import Fleet
from proa.server.accounts import tokens
from proa.server.model import Trust
from proa.server.updates import inventory, machines
from proa.server.updates.rollouts import SERVER_LABEL
from proa.ssh.machines import Machine
from proa.wire import tasks
from proa.wire.errors import UserError
from proa.wire.text import printable

_ENROL_SECONDS = 180


def enrol(fleet: Fleet, machine: Machine, machine_id: str) -> None:
    """Enrol a machine with a token that works once, and remove its earlier installations."""
    name = machine.name
    with access.api(fleet) as server:
        token = "" if _is_enrolled(server, machine_id) else _new_token(server, machine_id)
        end = time.monotonic() + _ENROL_SECONDS
        while True:
            output = machine.run(tasks.CheckForUpdates(token))
            if _is_enrolled(server, machine_id):
                break
            if time.monotonic() > end:
                hint = (
                    f"it must reach {fleet.url}: open that port in your provider's firewall,"
                    " and repeat the command"
                )
                raise UserError(f"{name} cannot enrol: {printable(output)}", hint=hint)
            time.sleep(3)
        machine.run(tasks.FinishEnrolment())
        role = "yes" if name == fleet.first else None
        server.call(machines.label_machine, machine_id, {SERVER_LABEL: role})
        for earlier in server.call(inventory.list_machines, query=name).machines:
            if earlier.alias == name and earlier.id != machine_id:
                cluster.expel(server, [earlier.id])
                server.call(machines.remove_machines, [earlier.id])


def _new_token(server: Client, machine_id: str) -> str:
    name = f"install-{machine_id[:8]}"
    scope = tokens.Scope.ENROL
    new = server.call(tokens.create_token, name, scope, valid_seconds=3600, uses=1, replaces=True)
    return new.token


def _is_enrolled(server: Client, machine_id: str) -> bool:
    signed = server.call(inventory.list_machines, query=machine_id, trust=Trust.SIGNED).machines
    return any(machine.id == machine_id for machine in signed)
