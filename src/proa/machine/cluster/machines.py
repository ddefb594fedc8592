"""Which machines of the cluster are up, and how to forget one that is lost."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from proa.machine.cluster.etcd import Etcd, KeyValue
from proa.machine.cluster.members import MACHINES
from proa.wire.text import printable

_PLACES = r"machines|known|groups/[^/]+/(machines|applying|blocked|retries/\d+)"
_REBOOTS = r"reboots/(started|blocked|queue/[^/]+)"


async def up(etcd: Etcd) -> dict[str, KeyValue]:
    """Return the descriptions of the machines that are up, by name."""
    entries, _ = await etcd.entries(MACHINES)
    return {printable(key.removeprefix(MACHINES)): entry for key, entry in entries.items()}


async def is_up(etcd: Etcd, name: str) -> bool:
    """Return whether a machine is up."""
    return await etcd.get(MACHINES + name) is not None


async def highest(etcd: Etcd, group: str, field: str, *, below: int) -> int:
    """Return the highest number in the descriptions of a group's machines, or 0."""
    documents = (entry.document for entry in (await up(etcd)).values())
    values = (document.get(field) for document in documents if document.get("group") == group)
    return max((value for value in values if isinstance(value, int) and value < below), default=0)


async def forget(etcd: Etcd, name: str, *, reboots: bool = False) -> bool:
    """Delete the keys of a machine. Return whether there were any.

    ``reboots`` also ends its turn to reboot, which only an operator may decide.
    """
    places = f"{_PLACES}|{_REBOOTS}" if reboots else _PLACES
    pattern = re.compile(f"/proa/({places})/{re.escape(name)}")
    keys = [key for key in (await etcd.entries("/proa/"))[0] if pattern.fullmatch(key)]
    for key in keys:
        await etcd.delete(key)
    return bool(keys)


class Absences:
    """Measures how long others have been absent, with this machine's monotonic clock only."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def update(self, absent: Iterable[str], now: float) -> Mapping[str, float]:
        """Record who is absent now, and return for how many seconds each one has been."""
        self._since = {name: self._since.get(name, now) for name in absent}
        return {name: now - since for name, since in self._since.items()}
