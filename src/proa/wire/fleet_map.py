"""A fleet's map: its machines in the private network, and which applications run on each.

Every machine keeps the whole map on its disk, so traffic depends on no other machine. Workstations
and machines exchange their maps and :func:`merge` them, in any order and with the same result.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from ipaddress import IPv4Network
from typing import TypeVar

NETWORK = IPv4Network("198.19.0.0/16")
"""It is reserved for tests (RFC 2544), so providers, Docker and other VPNs rarely use it."""
MACHINE_ADDRESSES, SERVICE_ADDRESSES = NETWORK.subnets()

INTERFACE = "proa0"
WIREGUARD_PORT = 51871
"""It is not WireGuard's usual port, which the owner may need."""
MAP_PORT = 871
"""Here, a machine sends its map to the others. Only root can listen on such a port."""
PROXY_PORT = 872
"""Here, a machine's proxy answers the proxies of the others."""


@dataclass(frozen=True, kw_only=True)
class Peer:
    """A machine in the private network. Only workstations change it."""

    serial: int = 1
    address: str
    public_key: str
    endpoints: tuple[str, ...] = ()
    """The addresses at which the other machines may reach its WireGuard, the best one first."""
    is_removed: bool = False


@dataclass(frozen=True, kw_only=True)
class Share:
    """A port that an application opens to other applications."""

    service: str
    port: int
    apps: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class Copy:
    """An application on one machine. That machine describes it, unless the application has left."""

    epoch: int = 0
    """Grows when the application leaves or returns, and takes priority over ``serial``."""
    serial: int = 1
    moved_to: str = ""
    """The machine that has taken over. Then this copy must not run."""
    moved_at: int = 0
    """When, in seconds since 1970, if this copy's machine did not answer and could not stop it."""
    is_removed: bool = False
    has_data: bool = False
    domains: tuple[str, ...] = ()
    shares: tuple[Share, ...] = ()

    @property
    def runs(self) -> bool:
        return not (self.moved_to or self.is_removed)


@dataclass(frozen=True, kw_only=True)
class FleetMap:
    """No entry is ever deleted, because an older map would bring it back."""

    machines: Mapping[str, Peer] = field(default_factory=dict)
    apps: Mapping[str, Mapping[str, Copy]] = field(default_factory=dict)
    """The copies of each application, by the machine's name."""

    def copies(self, app: str) -> dict[str, Copy]:
        """Return the copies that should run, without those on removed machines."""
        removed = {name for name, peer in self.machines.items() if peer.is_removed}
        copies = self.apps.get(app, {})
        return {name: copy for name, copy in copies.items() if copy.runs and name not in removed}


Entry = TypeVar("Entry", Peer, Copy)


def merge(one: FleetMap, other: FleetMap) -> FleetMap:
    """Return a map with the newer version of each entry."""
    apps = sorted({*one.apps, *other.apps})
    return FleetMap(
        machines=_newest(one.machines, other.machines),
        apps={app: _newest(one.apps.get(app, {}), other.apps.get(app, {})) for app in apps},
    )


def _newest(one: Mapping[str, Entry], other: Mapping[str, Entry]) -> dict[str, Entry]:
    return {
        name: max((entries[name] for entries in (one, other) if name in entries), key=_rank)
        for name in sorted({*one, *other})
    }


def _rank(entry: Peer | Copy) -> tuple[int, int, str]:
    """The content decides between equal serials, so that all machines choose the same entry."""
    epoch = entry.epoch if isinstance(entry, Copy) else 0
    return epoch, entry.serial, json.dumps(asdict(entry))
