"""Run etcd if this machine is a member, and replace lost members."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from urllib.parse import urlsplit

from proa.machine.cluster import joining, machines, members, upgrade
from proa.machine.cluster.etcd import EtcdError
from proa.machine.cluster.forwarder import Forwarder
from proa.machine.cluster.machines import Absences
from proa.machine.cluster.members import Member, Step
from proa.machine.cluster.node import Node, report
from proa.machine.cluster.tasks import certificate
from proa.machine.system import etcd_settings
from proa.machine.system.errors import MachineError
from proa.wire.join import Answer

_CHECK_SECONDS = 10.0
_RESCUE_ROUNDS = 30


async def run(node: Node) -> None:
    """Check the list of members every few seconds."""
    if node.is_member:
        await asyncio.to_thread(members.start, node.system)
    absences = Absences()
    told = node.joined
    silent = 0
    with contextlib.closing(Forwarder(node)) as forwarder:
        while True:
            pause = _CHECK_SECONDS
            try:
                step, etcd_members = await _change_members(node, absences)
                if step.act not in ("run", "stay client"):
                    pause = 1.0
                await _take_role(node, etcd_members, forwarder)
                silent = silent + 1 if await _is_silent(node, etcd_members) else 0
                if silent % _RESCUE_ROUNDS == 2:
                    await _rescue(node, etcd_members)
                await asyncio.to_thread(_save, node, etcd_members)
                told = await _report_members(node, told)
                report(f"in cluster {told.cluster} as {node.name}")
            except EtcdError as error:
                report(f"cluster {told.cluster}: {error}")
                await _ask_server(node)
            except (MachineError, OSError) as error:
                report(str(error))
            await asyncio.sleep(pause)


async def _change_members(node: Node, absences: Absences) -> tuple[Step, Sequence[Member]]:
    """Take the next step. Return it, and the members."""
    etcd = node.etcd
    peer_url = etcd_settings.peer_url(node.joined.address)
    etcd_members = await members.listed(etcd)
    size = await members.size(etcd, node.joined)
    gone = await _gone(node, etcd_members, absences)
    step = members.next_step(etcd_members, node.name, peer_url, size, gone)
    if step.act == "add":
        if node.is_member:  # it was removed, and its old data is of no use
            await asyncio.to_thread(members.stop, node.system)
        await members.add(etcd, peer_url)
        etcd_members = await members.listed(etcd)
    elif step.act == "remove":
        await members.remove(etcd, step.target)
        await machines.forget(
            etcd, next(member.name for member in etcd_members if member.id == step.target)
        )
    elif step.act == "promote":
        with contextlib.suppress(EtcdError):  # it is still copying the data
            await members.promote(etcd, step.target)
    return step, etcd_members


async def _gone(node: Node, etcd_members: Sequence[Member], absences: Absences) -> set[str]:
    """Return the IDs of the members that have not been up for a long time."""
    up = await machines.up(node.etcd)
    absent = absences.update(
        [member.id for member in etcd_members if member.name not in up], node.system.monotonic()
    )
    return {
        member.id
        for member in etcd_members
        if absent.get(member.id, 0) > members.REPLACE_SECONDS
        and not await members.is_up(member, node.etcd.context)
    }


async def _take_role(node: Node, etcd_members: Sequence[Member], forwarder: Forwarder) -> None:
    """Run etcd or the forwarder, depending on the list of members."""
    joined = node.joined
    entry = members.find(etcd_members, node.name, etcd_settings.peer_url(joined.address))
    if entry is None:
        if node.is_member:
            await asyncio.to_thread(members.stop, node.system)
        await forwarder.open()
    elif not node.is_member:
        forwarder.close()
        peers = {member.name or node.name: member.peer_url for member in etcd_members}
        variables = etcd_settings.for_member(
            joined.cluster, node.name, joined.address, peers, data=entry.id, new=False
        )
        await asyncio.to_thread(members.start, node.system, variables)


async def _is_silent(node: Node, etcd_members: Sequence[Member]) -> bool:
    """Return whether this machine is a member whose etcd does not answer."""
    own = next((member for member in etcd_members if member.name == node.name), None)
    return own is not None and not await members.is_up(own, node.etcd.context)


async def _rescue(node: Node, etcd_members: Sequence[Member]) -> None:
    """Let another member lead if this machine's etcd keeps crashing.

    After its disk was restored from a backup, it has less data than the leader remembers, and ends
    at the leader's first message. A new leader asks what it has, and sends the rest.
    """
    show = ["systemctl", "show", "-P", "NRestarts", "etcd.service"]
    if (await asyncio.to_thread(node.system.run, show, 60)).output.strip() != "0":
        others = [member for member in etcd_members if member.name != node.name]
        await members.change_leader(others, node.etcd.context)


def _save(node: Node, etcd_members: Sequence[Member]) -> None:
    """Save the members, for the other tasks and for the next boot."""
    voters = [member for member in etcd_members if member.client_url and not member.learner]
    addresses = {member.name: urlsplit(member.client_url).hostname or "" for member in voters}
    joining.save_members(node.system, addresses)
    path = node.system.path(upgrade.VOTERS)
    text = " ".join(sorted(member.id for member in voters))
    if node.is_member and node.system.text(upgrade.VOTERS) != text:
        node.system.files.replace(path, text)


async def _report_members(node: Node, told: Answer) -> Answer:
    """Send the members to the server after a change or a renewal: it may have lost its record."""
    if node.joined != told:
        await certificate.renew(node, tuple(node.joined.members))
    return node.joined


async def _ask_server(node: Node) -> None:
    """Also try the members that the server knows: all others may have been replaced."""
    with contextlib.suppress(MachineError, OSError):
        answer = await certificate.renew(node)
        all_members = {**node.joined.members, **answer.members}
        await asyncio.to_thread(joining.save_members, node.system, all_members)
