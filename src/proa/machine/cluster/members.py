"""The members of etcd: which machines they are, their health, and who replaces a lost one.

Every machine of the cluster runs the same code and decides for itself. If there are fewer members
than there should be, one of the other machines becomes a member. If a member has been gone for
:data:`REPLACE_SECONDS`, one of them removes it first. etcd allows one change at a time, and none
that would stop the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

from proa.machine.cluster import joining
from proa.machine.cluster.etcd import Etcd, EtcdError, Unavailable
from proa.machine.system import etcd_settings
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.join import Answer
from proa.wire.text import printable

REPLACE_SECONDS = 600.0
SIZE = "/proa/cluster/size"
"""The key with the number of members that the cluster should have."""
MACHINES = "/proa/machines/"
"""The prefix of keys that describe the machines that are up, by name."""
KNOWN = "/proa/known/"
"""The prefix of keys for all machines that were up and have not been removed, by name."""


@dataclass(frozen=True)
class Member:
    """An entry in etcd's list of members. ``name`` is "" until the member has started.

    A ``learner`` copies the data first and does not vote yet.
    """

    id: str
    name: str
    peer_url: str
    client_url: str = ""
    learner: bool = False


@dataclass(frozen=True)
class Step:
    """What a machine does next: run etcd, or be a client. Some steps first change the list.

    ``target`` is the ID of the member to remove or promote.
    """

    act: Literal["run", "stay client", "add", "remove", "promote"]
    target: str = ""


def next_step(
    members: Sequence[Member], name: str, peer_url: str, size: int, gone: Collection[str]
) -> Step:
    """Return what the machine ``name`` does next. ``gone`` are the IDs of lost members."""
    learner = next((member for member in members if member.learner), None)
    if learner and learner.name == name:
        return Step("promote", learner.id)
    if learner and learner.id in gone:
        return Step("remove", learner.id)
    if find(members, name, peer_url):
        return Step("run")
    if learner:
        return Step("stay client")
    # etcd adds nobody while a member does not answer.
    lost = next((member for member in members if member.id in gone), None)
    if lost:
        return Step("remove", lost.id)
    return Step("add") if len(members) < size else Step("stay client")


def find(members: Sequence[Member], name: str, peer_url: str) -> Member | None:
    """Return the entry of a machine. A member that has not started yet has no name."""
    for member in members:
        if member.name == name or (not member.name and member.peer_url == peer_url):
            return member
    return None


async def listed(etcd: Etcd, *, leader: bool = True) -> list[Member]:
    """Return all members. Without ``leader``, the answer may be old."""
    answer = await etcd.call("/v3/cluster/member/list", {"linearizable": leader}, leader=leader)
    return [_member(entry) for entry in answer["members"]]


def _member(entry: Mapping[str, Any]) -> Member:
    return Member(
        id=entry["ID"],
        name=entry.get("name", ""),
        peer_url=entry["peerURLs"][0],
        client_url=next(iter(entry.get("clientURLs", ())), ""),
        learner=bool(entry.get("isLearner")),
    )


async def size(etcd: Etcd, joined: Answer) -> int:
    """Return how many members there should be."""
    entry = await etcd.get(SIZE)
    valid = entry is not None and entry.value.isascii() and entry.value.isdigit()
    return int(entry.value[:2]) if entry is not None and valid else joined.size


async def resize(etcd: Etcd, size: int) -> None:
    """Set the number of members. Other machines become members until there are enough."""
    await etcd.put(SIZE, str(size))


async def add(etcd: Etcd, peer_url: str) -> None:
    """Add a member that will start soon."""
    body = {"peerURLs": [peer_url], "isLearner": True}
    await etcd.call("/v3/cluster/member/add", body, repeat=False)


async def remove(etcd: Etcd, member_id: str) -> None:
    """Remove a member for good. etcd refuses this if the cluster would stop."""
    await etcd.call("/v3/cluster/member/remove", {"ID": member_id}, repeat=False)


async def remove_others(etcd: Etcd, name: str) -> None:
    """Remove all members but ``name``, those that are down first."""
    end = time.monotonic() + 60
    others = [member for member in await listed(etcd) if member.name != name]
    up = {member.id: await is_up(member, etcd.context) for member in others}
    for other in sorted(others, key=lambda member: up[member.id]):
        while other.id in {member.id for member in await listed(etcd)}:
            try:
                await remove(etcd, other.id)
            except Unavailable:  # there is no leader after it was removed
                if time.monotonic() > end:
                    raise
                await asyncio.sleep(1)


async def promote(etcd: Etcd, member_id: str) -> None:
    """Let a learner vote. etcd refuses this until the learner has all data."""
    await etcd.call("/v3/cluster/member/promote", {"ID": member_id}, repeat=False)


async def change_leader(candidates: Sequence[Member], context: ssl.SSLContext | None) -> None:
    """Let another one of these members lead, if the leader is among them."""
    states = await asyncio.gather(*(_ask(member, context) for member in candidates))
    roles = {
        state.role: member
        for member, state in zip(candidates, states, strict=True)
        if not state.problem
    }
    if "leader" in roles and "member" in roles:
        with contextlib.closing(Etcd([roles["leader"].client_url], context)) as leader:
            body = {"targetID": roles["member"].id}
            await leader.call("/v3/maintenance/transfer-leadership", body, repeat=False)


# --- This machine's etcd ------------------------------------------------------------------------


def start(
    system: System,
    variables: Mapping[str, str] | None = None,
    *,
    alone: bool = False,
) -> None:
    """Start etcd, without waiting for the other members. ``variables`` are new settings.

    With ``alone``, it continues with its data as the only member. Call :func:`prepare_start` when
    it has started, so that its next start keeps the members that have joined since.
    """
    if variables is not None:
        etcd_settings.save_member(system, variables)
    changed = prepare_start(system, alone=alone)
    systemctl(system, "restart" if changed else "start", "etcd.service")


def prepare_start(system: System, *, alone: bool = False) -> bool:
    """Write the settings for etcd's next start. Return whether they have changed."""
    settings = joining.read_settings(system)
    local = settings is None or not settings.certificates_only
    return etcd_settings.activate_member(system, alone=alone, local=local)


def stop(system: System) -> None:
    """Stop etcd for good: this machine is no member any more."""
    etcd_settings.remove_member(system)
    systemctl(system, "stop", "etcd.service")


def systemctl(system: System, command: str, *units: str) -> None:
    """Start or stop units. Only stopping waits for the result."""
    options = [] if command == "stop" else ["--no-block"]
    result = system.run(["systemctl", command, *options, *units], 120)
    if result.code != 0:
        message = f"cannot {command} {' and '.join(units)}: {result.output.strip()}"
        raise MachineError(Code.UNEXPECTED, message)


def client_urls(answer: Answer) -> list[str]:
    """Return the URLs of all members."""
    return [etcd_settings.client_url(address) for address in answer.members.values()]


# --- Health -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MachineHealth:
    """The state of a machine. ``problem`` is "" if it is healthy.

    ``milliseconds`` is how long its etcd took to answer, ``etcd`` is the version and ``size`` the
    bytes that it stores. ``certificate_renewal`` is in seconds since 1970.
    """

    name: str
    role: Literal["leader", "member", "learner", "client"]
    problem: str = ""
    milliseconds: int | None = None
    etcd: str = ""
    size: int = 0
    certificate_renewal: int | None = None
    answers: bool | None = True
    """False if it does not answer, and None if that is unknown. In JSON, ``problem`` shows this."""


@dataclass(frozen=True)
class Health:
    """The state of the cluster. Without a ``quorum``, nothing can be stored."""

    machines: Sequence[MachineHealth]
    quorum: bool
    alarms: Sequence[str]

    def as_json(self) -> dict[str, Any]:
        """Return what `proactl cluster status --json` prints."""
        document = asdict(self)
        for machine in document["machines"]:
            del machine["answers"]
        return document


async def diagnose(system: System, etcd: Etcd) -> Health:
    """Return the state of this machine's cluster, also if no member answers."""
    try:
        try:
            await etcd.choose(1)  # a member that is cut off has old data
        except Unavailable:
            await etcd.choose(2, leader=False)
        return await health(etcd)
    except Unavailable as error:
        answer = joining.joined(system)
        if answer is None or error.is_tls_error:
            raise
        return await health_without_etcd(answer.members)


async def health(etcd: Etcd) -> Health:
    """Ask every member how it is. ``etcd`` may be any of them."""
    members = await listed(etcd, leader=False)
    states = tuple(await asyncio.gather(*(_ask(member, etcd.context) for member in members)))
    voters = [machine.problem == "" for machine in states if machine.role != "learner"]
    quorum = 2 * sum(voters) > len(voters)
    # Without a quorum, this request would not be answered.
    alarms: dict[str, Any] = {}
    if quorum:
        with contextlib.suppress(EtcdError):  # the members are electing a leader
            alarms = await etcd.call("/v3/maintenance/alarm", {"action": "GET"}, seconds=4)
    known_entries, _ = await etcd.entries(KNOWN, leader=False)
    up, _ = await etcd.entries(MACHINES, leader=False)
    renewals = {
        printable(key.removeprefix(MACHINES)): renewal
        for key, entry in up.items()
        if isinstance(renewal := entry.document.get("certificate_renewal"), int)
    }
    names = {member.id: member.name for member in members}
    others = {printable(key.removeprefix(KNOWN)) for key in known_entries}.union(renewals)
    clients = [
        _client(name, has_key=name in renewals, quorum=quorum)
        for name in sorted(others.difference(names.values()))
    ]
    return Health(
        machines=[
            replace(machine, certificate_renewal=renewals.get(machine.name))
            for machine in (*states, *clients)
        ],
        quorum=quorum,
        alarms=[
            f"{alarm['alarm']} on {names.get(alarm['memberID'], 'a removed member')}"
            for alarm in alarms.get("alarms", ())
        ],
    )


def _client(name: str, *, has_key: bool, quorum: bool) -> MachineHealth:
    """Return the state of a machine that is no member. While it is up, it has a key in etcd."""
    if not has_key:
        return MachineHealth(name, "client", "does not answer", answers=False)
    if not quorum:  # the keys of machines that are down do not disappear
        return MachineHealth(name, "client", "unknown", answers=None)
    return MachineHealth(name, "client")


async def health_without_etcd(addresses: Mapping[str, str]) -> Health:
    """Return the state of a cluster in which none of the members at ``addresses`` answers."""

    async def probe(name: str) -> MachineHealth:
        # After its start, etcd accepts connections, but answers nothing until it has a quorum.
        try:
            async with asyncio.timeout(1):
                _, writer = await asyncio.open_connection(addresses[name], 2379)
        except OSError:
            return MachineHealth(name, "member", "does not answer", answers=False)
        writer.close()
        return MachineHealth(name, "member", "waits for the other members")

    return Health(await asyncio.gather(*map(probe, sorted(addresses))), quorum=False, alarms=())


async def status(url: str, context: ssl.SSLContext | None) -> dict[str, Any]:
    """Return the status of the member at ``url``, or raise :class:`EtcdError`."""
    etcd = Etcd([url], context)
    try:
        return await etcd.call("/v3/maintenance/status", {}, leader=False, seconds=2)
    finally:
        etcd.close()


async def is_up(member: Member, context: ssl.SSLContext | None) -> bool:
    """Return whether a member's etcd answers."""
    return (await _ask(member, context)).milliseconds is not None


async def _ask(member: Member, context: ssl.SSLContext | None) -> MachineHealth:
    role: Literal["member", "learner"] = "learner" if member.learner else "member"
    if not member.client_url:
        return MachineHealth(member.name or "new member", role, "has not started yet")
    started = time.monotonic()
    try:
        answer = await status(member.client_url, context)
    except EtcdError as error:
        return MachineHealth(member.name, role, f"does not answer ({error})", answers=False)
    leader = answer.get("leader", "0")
    return MachineHealth(
        name=member.name,
        role="leader" if leader == member.id else role,
        problem="has lost the other members" if leader == "0" else "",
        milliseconds=round(1000 * (time.monotonic() - started)),
        etcd=answer.get("version", ""),
        size=int(answer.get("dbSize", 0)),
    )
