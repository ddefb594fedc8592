"""Apply the configuration of this machine's group when it is its turn. See ``cluster.group``."""

from __future__ import annotations

import asyncio
import json

from proa.machine.cluster import earlier_releases, encryption, group, machines, worker
from proa.machine.cluster.etcd import EtcdError, Lease
from proa.machine.cluster.group import Group, Outcome
from proa.machine.cluster.machines import Absences
from proa.machine.cluster.node import Node, report
from proa.machine.system.errors import MachineError
from proa.machine.update import settings
from proa.wire.health import Verdict

_LEASE_SECONDS = 20
_BUSY_SECONDS = 5.0
_IDLE_SECONDS = 60.0
_LOST_SECONDS = 45.0
"""Long enough for a machine to undo a configuration that has cut it off."""
_FIRST_PAUSE_SECONDS = 20.0


async def run(node: Node) -> None:
    """Take a step after each change in the group."""
    await asyncio.to_thread(worker.restore, node.system)  # also without a quorum
    lease = Lease(node.etcd, _LEASE_SECONDS)
    absences = Absences()
    while True:
        name = settings.read(node.system).group
        try:
            state = await group.load(node.etcd, name)
            seconds = await _step(node, state, lease, absences)
        except EtcdError as error:
            report(f"group {name}: {error}")
            absences = Absences()  # the others may have had no quorum either
            await asyncio.sleep(1)
        else:
            await node.etcd.wait(state.key(""), state.revision, seconds)


async def _step(node: Node, state: Group, lease: Lease, absences: Absences) -> float:
    """Take the next step. Return after how many seconds to take another one at the latest."""
    action = group.next_action(state, node.name)
    await _release_lost(node, state, absences)
    await earlier_releases.forgive_interruption(node.etcd, state)
    await asyncio.to_thread(worker.clean_up, node.system)
    if action == "recover":
        await _recover(node, state)
    elif action in ("nothing", "leave"):
        await lease.hold({})
        return _BUSY_SECONDS if state.started else _IDLE_SECONDS
    elif reason := await asyncio.to_thread(_blocker, node, state):
        await lease.hold({state.key(f"blocked/{node.name}"): json.dumps({"reason": reason})})
    elif action == "apply":
        await _apply(node, state, lease)
    else:
        await lease.hold({state.key(f"applying/{node.name}"): "{}"})
    return _BUSY_SECONDS


def _blocker(node: Node, state: Group) -> str:
    if not encryption.is_readable(node.system, state.versions[state.target]):
        return "no member has encrypted the version for it yet"
    return worker.blocker(node.system)


async def _release_lost(node: Node, state: Group, absences: Absences) -> None:
    """End the turns of machines that have disappeared while they applied a version."""
    absent = [machine for machine in state.started if not await machines.is_up(node.etcd, machine)]
    for name, seconds in absences.update(absent, node.system.monotonic()).items():
        if seconds > _LOST_SECONDS:
            await group.release(node.etcd, state, name, group.LOST)


async def _apply(node: Node, state: Group, lease: Lease) -> None:
    if not await group.start(node.etcd, state, node.name):
        return
    lease.forget()  # the key stays now, even if this machine dies
    await _finish(node, state, await asyncio.to_thread(_try, node, state))


async def _recover(node: Node, state: Group) -> None:
    """End a turn that this machine has begun before a reboot, or a restart of this service."""
    outcome = worker.take_outcome(node.system, state.name, state.target)
    if outcome and state.started[node.name] == state.target:
        await _finish(node, state, outcome)
    else:
        await group.release(node.etcd, state, node.name, group.INTERRUPTED)


async def _finish(node: Node, state: Group, outcome: Outcome) -> None:
    report(f"group {state.name}: version {state.target}: {outcome.reason or 'applied'}")
    while True:  # the other machines wait for the result
        try:
            await group.finish(node.etcd, state, node.name, outcome)
            break
        except EtcdError:
            await asyncio.sleep(1)
    if outcome.verdict is Verdict.INCONCLUSIVE:
        await _pause(node, state, _FIRST_PAUSE_SECONDS * 2 ** state.tries(node.name, state.target))


async def _pause(node: Node, state: Group, seconds: float) -> None:
    """Wait before the next try, unless the operator pushes a version or asks for a retry."""
    end = node.system.monotonic() + seconds
    while (left := end - node.system.monotonic()) > 0:
        now = await group.load(node.etcd, state.name)
        if not now.tries(node.name, now.target):
            return
        await node.etcd.wait(now.key(""), now.revision, left)


def _try(node: Node, state: Group) -> Outcome:
    stored = state.versions[state.target]
    try:
        # The version itself may have turned Kubernetes on, and with it the rule for signers.
        shown = group.opened(node.system, state.name, state.target, stored, any_signer=True)
        if group.is_outdated(node.system, shown):
            return Outcome(Verdict.GOOD)
        version = group.opened(node.system, state.name, state.target, stored)
    except MachineError as error:
        return Outcome(Verdict.BAD, error.message)
    outcome = worker.attempt(node.system, version)
    worker.clean_up(node.system)
    return outcome
