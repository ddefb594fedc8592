"""The permission to reboot, from the other machines of the cluster or from a FleetLock server.

A machine keeps it until it has rebooted and passed its health check. No clock ends it. So if a
machine does not return, the others keep running, and everybody can see which one they wait for.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Protocol

from proa.machine.cluster import app_health, joining, members, services
from proa.machine.cluster.access import Access
from proa.machine.cluster.etcd import Etcd, EtcdError, KeyValue, Range
from proa.machine.reboot import turns
from proa.machine.reboot.gates import Reboot, RebootWaitKind, Wait
from proa.machine.reboot.turns import BLOCKED, QUEUE, REBOOTS, STARTED, Blocker, Place, Situation
from proa.machine.system import FetchError, http
from proa.machine.system.machine import System
from proa.machine.update import signing
from proa.wire import report
from proa.wire.text import printable

LOCKED_BY_HAND = "locksmithctl"
"""The ticket of `locksmithctl lock`."""
_LEASE_SECONDS = 30
_TURN_SECONDS = 10.0
_COLLISION_SECONDS = 1.0
_MAX_ANSWER = 1 << 16
_OWN_SECONDS = 10.0
"""How often to look again if a reason can disappear without a change in the queue."""


_LOST = Wait("its place in the queue was lost", 1)


class Lock(Protocol):
    """The permission to reboot."""

    async def take(self, reboot: Reboot, ticket: str, *, keep: bool = False) -> Wait | None:
        """Return None if this machine may reboot now.

        ``ticket`` is a random text that is saved on disk, to recognize the permission later. With
        ``keep``, a permission that this machine already has is not returned for any reason.
        """

    async def wait(self, seconds: float) -> None:
        """Wait until this machine should ask again, for at most ``seconds``."""

    async def explain(self, ticket: str, problem: str) -> None:
        """Let operators see why this machine keeps its permission after the reboot."""

    async def release(self, ticket: str) -> None:
        """Release the lock, so that other machines can reboot. This can be repeated."""


# --- etcd ---------------------------------------------------------------------------------------


class EtcdLock:
    """The permission for a machine in ``group``."""

    def __init__(self, etcd: Etcd, access: Access, group: str) -> None:
        self._etcd = etcd
        self._me = Place(access.name, group)
        self._member = access.member
        self._lease = 0
        self._renewed = 0.0
        # What was read last: the place of this machine, those of others, and etcd's revision.
        self._mine: Place | None = None
        self._now = Situation({})
        self._revision = 0
        # How many machines may reboot at a time, as far as this one knows.
        self._most = 1
        self._services: dict[str, KeyValue] = {}
        self._other_copies: app_health.OtherCopies = {}

    def protect(self, keys: Mapping[str, str], other_copies: app_health.OtherCopies) -> None:
        """Consider this machine's services, which etcd may lack after an outage, and its copies."""
        self._services = {key: KeyValue(value, 0, 0) for key, value in keys.items()}
        self._other_copies = other_copies

    def update(self, access: Access, group: str) -> None:
        """Use the present members and certificate."""
        self._etcd.use(access.urls)
        self._etcd.context = access.context
        self._member = access.member
        if group != self._me.group:
            self._lease = 0  # so that the place in the queue of the old group ends
        self._me = replace(self._me, group=group, member=bool(access.member))

    async def take(self, reboot: Reboot, ticket: str, *, keep: bool = False) -> Wait | None:
        renewed = await self._renew()
        now = await self._read_situation()
        if self._mine is not None and self._mine.ticket not in ("", ticket, LOCKED_BY_HAND):
            reason = f"another machine with the name {self._me.name} is rebooting"
            return Wait(reason, _OWN_SECONDS, self._mine.since)
        request = replace(
            self._me,
            running=reboot.running,
            next=reboot.next,
            since=round(reboot.since),
            by=reboot.by,
            whole_group=reboot.group,
            forced=reboot.forced,
            app=reboot.app,
        )
        if self._mine is None or not self._mine.ticket:
            keep = False
            blocker = await self._blocker(now, request)
            if await self._enter(request, blocker, again=not renewed):
                now = await self._read_situation()
                blocker = await self._blocker(now, request)
            if blocker:
                return _wait_for(blocker)
            started = replace(request, ticket=ticket, since=round(time.time()))
        else:
            mine = self._mine
            keep = keep or self._mine.ticket == LOCKED_BY_HAND
            started = replace(request, ticket=ticket, since=mine.since, problem=mine.problem)
            if keep and (blocker := await self._blocker(now, started)):
                return _wait_for(blocker)
        if self._mine is not None and self._mine != started:
            await self._move(STARTED, started)
            now = await self._read_situation()
        # This look decides, and not the answers to requests, which can get lost.
        if self._mine is None or self._mine.ticket != ticket:
            return _LOST
        if blocker := await self._blocker(now, self._mine):
            if keep:
                return _wait_for(blocker)
            # A machine of another group may have started at the same moment. Next time, one of them
            # shall be faster.
            await self._enter(request, blocker, again=True)
            pause = random.uniform(0, _COLLISION_SECONDS)  # noqa: S311 (no secret)
            return replace(_wait_for(blocker), seconds=pause)
        if self._member:
            await self._hand_over()
        return None

    async def _renew(self) -> bool:
        """Keep the lease of this machine's place alive. Returns False if it is a new one."""
        now = time.monotonic()
        if self._lease and now < self._renewed + _LEASE_SECONDS / 4:
            return True
        self._renewed = now
        if self._lease and await self._etcd.renew(self._lease):
            return True
        self._lease = await self._etcd.lease(_LEASE_SECONDS)
        return False

    async def _enter(self, request: Place, blocker: Blocker | None, *, again: bool) -> bool:
        """Wait in the queue, or outside of it for a blocker of this machine's own.

        Returns whether the place has changed.
        """
        prefix = f"{QUEUE}{request.group}/"
        if blocker is not None and blocker.own:
            prefix = BLOCKED
            request = replace(request, problem=blocker.reason[: turns.MAX_TEXT])
        mine = self._mine
        if not again and mine == request and mine.key.startswith(prefix):
            return False
        await self._move(prefix, request)
        return True

    async def _read_situation(self) -> Situation:
        """Read what other machines do, and the place of this one."""
        name = self._me.name
        group = self._me.group
        ranges = (
            Range(STARTED),
            Range(f"{QUEUE}{group}/", first=self._most),
            Range(services.SERVICES),
            Range(turns.scope(group)),
            Range(f"{REBOOTS}stopped", single=True),
            Range(f"{QUEUE}{group}/{name}", single=True),
            Range(f"{BLOCKED}{name}", single=True),
        )
        read, self._revision = await self._etcd.read(*ranges)
        started, first, instances, settings, stopped, waiting, blocked = read
        own = {key: entry for key, entry in started.items() if key == f"{STARTED}{name}"}
        mine = turns.places(own or waiting | blocked, REBOOTS)
        self._mine = mine[0] if mine else None
        # A large cluster has many machines, so they are read only if they matter.
        limit = settings.get(f"{turns.scope(group)}max")
        do_matter = bool(self._other_copies) or (limit is not None and "%" in limit.value)
        self._now = Situation(
            settings=settings | stopped,
            started=turns.places(started, STARTED),
            first=[place.name for place in turns.places(first, QUEUE)],
            services=instances | self._services,
            machines=(await self._etcd.entries(members.MACHINES))[0] if do_matter else {},
            other_copies=self._other_copies,
        )
        self._most = max(1, turns.limit(self._now.settings, group, self._now.machines))
        return self._now

    async def _blocker(self, now: Situation, me: Place) -> Blocker | None:
        blocker = turns.blocker(now, me)
        if blocker is not None or not self._member:
            return blocker
        # Without this member and another one, the cluster may have no quorum.
        for machine in (await members.health(self._etcd)).machines:
            if machine.role == "client" or machine.name == self._member:
                continue
            if machine.problem or machine.role == "learner":
                problem = machine.problem or "copies the data"
                return Blocker(f"etcd on {machine.name} {problem}", own=True)
        return None

    async def _hand_over(self) -> None:
        """Let another member lead, so that the cluster does not pause."""
        with contextlib.suppress(EtcdError):  # then they elect a new leader after the reboot
            etcd_members = await members.listed(self._etcd)
            mine = next((member for member in etcd_members if member.name == self._member), None)
            voters = (member for member in etcd_members if member != mine and not member.learner)
            other = next(voters, None)
            if mine is None or other is None:
                return
            status = await members.status(mine.client_url, self._etcd.context)
            if status.get("leader") == mine.id:
                with contextlib.closing(Etcd([mine.client_url], self._etcd.context)) as leader:
                    await leader.call("/v3/maintenance/transfer-leadership", {"targetID": other.id})

    async def _move(self, prefix: str, place: Place) -> None:
        """Write the place of this machine under a prefix, instead of the present one.

        A request that etcd carries out late, after a timeout, finds another revision.
        """
        lease = 0 if place.ticket else self._lease
        key = prefix + place.name
        value = json.dumps(place.value)
        if self._mine is None or self._mine.key == key:
            changed = self._mine.changed if self._mine else 0
            await self._etcd.replace(key, value, changed, lease)
        else:
            await self._etcd.move(self._mine.key, self._mine.changed, key, value, lease)

    async def wait(self, seconds: float) -> None:
        with contextlib.suppress(TimeoutError, OSError, EOFError):
            async with asyncio.timeout(seconds):
                await self._turn()

    async def _turn(self) -> None:
        """Wait until this machine may have its turn.

        Only the first one in the queue waits for those that reboot. Each other one waits for the
        one before it, so that a change does not wake the whole queue.
        """
        mine = self._mine
        if mine is None or not mine.key.startswith(QUEUE):
            await asyncio.sleep(_TURN_SECONDS)
        elif turns.blocker(self._now, mine) is not None:
            (before,), _ = await self._etcd.read(
                Range(f"{QUEUE}{mine.group}/", before=mine.created)
            )
            key = next(iter(before), STARTED)
            async for changes in self._etcd.changes(key, self._revision + 1):
                if any(entry is None for _, entry in changes):
                    return
        else:  # etcd has rejected the last change
            await asyncio.sleep(_TURN_SECONDS)

    async def explain(self, ticket: str, problem: str) -> None:
        await self._read_situation()
        if self._mine is not None and self._mine.ticket == ticket:
            explained = replace(self._mine, problem=problem[: turns.MAX_TEXT])
            if explained != self._mine:
                await self._move(STARTED, explained)

    async def release(self, ticket: str) -> None:
        while True:
            await self._read_situation()
            # The other one is the place of another machine with this name.
            if self._mine is None or self._mine.ticket not in ("", ticket):
                return
            if await self._etcd.delete(self._mine.key, self._mine.changed):
                return


def _wait_for(blocker: Blocker) -> Wait:
    seconds = _OWN_SECONDS if blocker.own else _TURN_SECONDS
    kind = RebootWaitKind.LAST_COPY if blocker.is_last_copy else RebootWaitKind.OTHER
    return Wait(blocker.reason, seconds, blocker.since, kind=kind)


async def protect_workload(lock: Lock, system: System) -> None:
    """Let the next request for a turn consider what this machine runs now."""
    if isinstance(lock, EtcdLock) and (joined := joining.joined(system)):
        keys = await services.keys(system, joined.name, joined.address)
        lock.protect(keys, app_health.other_copies(system))


# --- FleetLock ----------------------------------------------------------------------------------


@dataclass(frozen=True)
class FleetLock:
    """The permission from a server with the FleetLock protocol, like `proa serve` or airlock.

    Requests are signed with the key of ``system``, if it has one. Other servers ignore that.
    """

    url: str
    group: str
    machine_id: str
    system: System | None = None

    async def take(self, reboot: Reboot, ticket: str, *, keep: bool = False) -> Wait | None:
        refusal = await asyncio.to_thread(self._post, "pre-reboot", reboot.forced)
        return Wait(f"{http.shown(self.url)}: {refusal}") if refusal else None

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def explain(self, ticket: str, problem: str) -> None:
        return

    async def release(self, ticket: str) -> None:
        if refusal := await asyncio.to_thread(self._post, "steady-state"):
            raise FetchError(refusal, place=http.shown(self.url))

    def _post(self, action: str, forced: bool = False) -> str:
        """Return why the server has refused, or ""."""
        # The protocol allows no other characters.
        group = re.sub("[^A-Za-z0-9.-]", "-", self.group)
        body = json.dumps({"client_params": {"id": self.machine_id, "group": group}}).encode()
        headers = {"fleet-lock-protocol": "true", "Content-Type": "application/json"}
        headers |= {"proa-forced": "true"} if forced else {}
        system = self.system
        if system is None or not signing.public_key(system):
            return self._send(action, headers, body)[0]
        message = report.lock_request(action, forced, body)
        with signing.turn(system):
            headers[report.HEADER] = signing.header(system, message, enrol=False)
            refusal, seen = self._send(action, headers, body)
            if seen:
                headers[report.HEADER] = signing.header(system, message, enrol=False, seen=seen)
                refusal, _ = self._send(action, headers, body)
        return refusal

    def _send(self, action: str, headers: Mapping[str, str], body: bytes) -> tuple[str, str]:
        """Return the refusal or "", and the server's last number if it has seen this one."""
        url = f"{self.url.rstrip('/')}/v1/{action}"
        with http.request("POST", url, headers, body, seconds=30, any_status=True) as answer:
            if 200 <= answer.status < 300:
                return "", ""
            try:
                reason = json.loads(answer.read(_MAX_ANSWER))["value"]
            except (ValueError, KeyError, TypeError, RecursionError):
                reason = f"the server answered {answer.status}"
            seen = answer.headers.get(report.LAST_NUMBER.lower(), "")
            return printable(str(reason))[:500] or "the server has refused", seen
