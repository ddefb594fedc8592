"""Keep a fleet's machines in one cluster, whose certificates come from the update server.

:mod:`proa.fleet.plan_cluster` decides what to do. Each step can be repeated.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from ipaddress import ip_address

from proa import file_locks
from proa.client.http import Client
from proa.fleet import access, maps, plan_cluster
from proa.fleet.directory import PORT
from proa.fleet.model import (
    ChangeCluster,
    ClusterPlan,
    ClusterStep,
    DeleteCluster,
    Desired,
    JoinCluster,
    LeaveCluster,
    Registration,
)
from proa.fleet.session import Session
from proa.progress import Progress
from proa.server.cluster import admin
from proa.wire import fleet_map, tasks
from proa.wire.errors import UserError
from proa.wire.text import printable

CLUSTER = "fleet"

_ROUNDS = 3
"""A cluster that has just lost its leader has no quorum in the first one."""


def plan(machines: Session, desired: Desired) -> ClusterPlan:
    """Ask the update server about the cluster, and plan for the machines that have answered."""
    # A machine without a name is still being installed by another command.
    states = {name: state for name, state in machines.states.items() if state.name}
    if not plan_cluster.is_relevant(desired, states):
        return ClusterPlan()
    try:
        with access.api(machines.fleet) as server:
            registration = _registration(server)
    except UserError as error:
        if all(state.cluster.is_configured for state in states.values()):
            return ClusterPlan()  # this command may be what repairs the server
        return ClusterPlan((), f"warning: no machine can join the cluster: {_with_hint(error)}")
    return plan_cluster.make(desired, states, registration)


def update(machines: Session, desired: Desired, progress: Progress) -> dict[str, str]:
    """Plan and apply steps until nothing is left. Return why steps have failed, by machine."""
    failures: dict[str, str] = {}
    with file_locks.held(machines.fleet.private / "cluster.lock"):  # installations run at once
        for _ in range(_ROUNDS):
            for name in desired.settings:
                machines.states.pop(name, None)
            maps.ask(machines, desired.settings)
            planned = plan(machines, desired)
            for step in planned.steps:
                if reason := apply(machines, step, progress):
                    failures.setdefault(step.machine, f"lacks {step.what}: {reason}")
            if failures or planned == ClusterPlan():
                break
    if planned.warning:
        progress.warn(planned.warning)
    return failures


def apply(machines: Session, step: ClusterStep, progress: Progress) -> str:
    """Apply a step, and return why that has failed, or "". Applications do not depend on it."""
    try:
        with progress.announce(f"Sending {step.what} to {step.machine}"):
            warning = _apply(machines, step)
    except UserError as error:
        return _with_hint(error).removeprefix(f"{step.machine}: ")
    if warning:
        progress.warn(f"warning: {warning}")
    return ""


def _apply(machines: Session, step: ClusterStep) -> str:
    """Apply a step, and return what the owner must know about etcd's data, or ""."""
    machine = machines.machines[step.machine]
    kept = ""
    match step:
        case JoinCluster():
            kept = _join(machines, step)
        case ChangeCluster():
            machine.run(step.task)
        case LeaveCluster():
            kept = machine.run(tasks.LeaveCluster())
        case DeleteCluster():
            with access.api(machines.fleet) as server:
                server.call(admin.delete_cluster, CLUSTER)
            if not any(state.cluster.is_member for state in machines.states.values()):
                return "the cluster has lost all its members, and starts again empty"
    if kept and machines.states[step.machine].cluster.is_used:
        return f"{step.machine} keeps the data of the old cluster in {printable(kept)}"
    return ""


def _with_hint(error: UserError) -> str:
    return f"{error.message}\n  {error.hint}" if error.hint else error.message


def _join(machines: Session, step: JoinCluster) -> str:
    """Give a machine a join token that works once. Return where it keeps an old cluster's data."""
    fleet = machines.fleet
    is_first = step.machine == fleet.first
    if step.is_private and step.machine in machines.isolated:
        raise UserError("it needs the private network")
    # Many machines cannot reach their own public address.
    url = f"https://127.0.0.1:{PORT}" if is_first and step.is_private else fleet.url
    with access.api(fleet) as server:
        registration = _registration(server)
        if registration.has_cluster:
            invitation = server.call(admin.invite, CLUSTER, uses=1, url=url)
        elif not is_first:
            raise UserError(f"{fleet.first} has not started the cluster")
        elif step.is_private and len(machines.states.keys() - machines.isolated.keys()) < 2:
            raise UserError("no other machine is in the private network")
        else:
            invitation = server.call(admin.create_cluster, CLUSTER, step.size, uses=1, url=url)
    members = (machine for machine in registration.machines if machine.member)
    task = tasks.JoinCluster(
        join=invitation.join,
        server_url=fleet.url,
        leaves=step.leaves,
        is_private=step.is_private,
        members=tuple(member.address for member in members),
        kubernetes=step.kubernetes,
        replaces_version=step.replaces_version,
        waits=step.waits,
    )
    return machines.machines[step.machine].run(task)


def _registration(server: Client) -> Registration:
    for cluster in server.call(admin.list_clusters):
        if cluster.name == CLUSTER:
            addresses = (ip_address(machine.address) for machine in cluster.machines)
            return Registration(
                has_cluster=True,
                authority=cluster.authority,
                tokens=frozenset(token.id for token in cluster.tokens),
                machines=tuple(cluster.machines),
                is_private=any(address in fleet_map.NETWORK for address in addresses),
            )
    return Registration()


def expel(server: Client, machines: Collection[str]) -> None:
    """Expel the machines with these IDs or addresses. The next plan removes them from etcd."""
    for machine in _registration(server).machines:
        if not (machine.expelled or {machine.machine_id, machine.address}.isdisjoint(machines)):
            server.call(admin.expel, CLUSTER, machine.name)


def dismiss(machines: Session, name: str) -> None:
    """Let a removed machine leave if it still runs. Otherwise, it would wait for turns for ever."""
    with contextlib.suppress(UserError):
        machine = machines.connect(name)
        state = machines.states.pop(name)
        if state.name == name and state.cluster.is_configured:
            machine.run(tasks.LeaveCluster())
