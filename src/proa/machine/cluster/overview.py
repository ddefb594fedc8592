"""Read and change the cluster as a whole, for the tasks of a fleet's workstation.

Only etcd and the files of release 0.3.0 are used, because its machines run this code, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from proa.machine.cluster import joining, machines, members
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.system.machine import System
from proa.wire.join import Answer

_ANSWER_SECONDS = 4.0
_STARTED = "/proa/reboots/started/"
_WRITTEN_BY_PROA = re.compile(
    r"/proa/(machines|known|cluster|apps)/"
    r"|/proa/reboots/(started|queue|blocked|groups/[^/]+/(failed|inconclusive))/"
)
_MAX_KEYS = 1000


@dataclass(frozen=True)
class Overview:
    """A cluster that has a quorum. Machines are given by their names in it."""

    size: int
    """How many members it should have."""
    voters: Collection[str]
    up: Collection[str]
    machines: Collection[str]
    """All that were not removed, and those that still have a turn to reboot."""
    is_used: bool
    """Whether it has keys, services or settings of the owner."""


def read(system: System) -> Overview | None:
    """Return the state of this machine's cluster, or None if it does not answer."""
    return _connected(system, _read)


async def _read(etcd: Etcd, joined: Answer) -> Overview:
    listed = await members.listed(etcd)
    up = await machines.up(etcd)
    keys = [*(await etcd.entries(members.KNOWN))[0], *(await etcd.entries(_STARTED))[0]]
    names = {*up, *(member.name for member in listed), *(key.rpartition("/")[2] for key in keys)}
    return Overview(
        size=await members.size(etcd, joined),
        voters=[member.name for member in listed if not member.learner],
        up=list(up),
        machines=sorted(names - {""}),
        is_used=await _is_used(etcd),
    )


async def _is_used(etcd: Etcd) -> bool:
    keys = await etcd.first_keys(_MAX_KEYS)
    if len(keys) == _MAX_KEYS or not all(map(_WRITTEN_BY_PROA.match, keys)):
        return True
    return bool(await etcd.v2_keys())


def remove_other_members(system: System) -> None:
    """Try to make this machine the only member. The others stay in the cluster as clients."""
    _connected(system, lambda etcd, joined: members.remove_others(etcd, joined.name))


def _connected[T](system: System, work: Callable[[Etcd, Answer], Awaitable[T]]) -> T | None:
    async def run(joined: Answer) -> T:
        with contextlib.closing(Etcd(members.client_urls(joined), joining.tls(system))) as etcd:
            await etcd.choose(_ANSWER_SECONDS)
            return await work(etcd, joined)

    joined = joining.joined(system)
    try:
        return asyncio.run(run(joined)) if joined else None
    except (EtcdError, OSError):
        return None
