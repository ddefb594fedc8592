"""A fleet's map: its machines in the private network, and which applications run on each.

Every machine keeps the whole map on its disk, so traffic depends on no other machine. Workstations
and machines exchange their maps and :func:`merge` them, in any order and with the same result.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from ipaddress import IPv4Network, ip_address

NETWORK = IPv4Network("198.19.0.0/16")
"""It is reserved for tests (RFC 2544), so providers, Docker and other VPNs rarely use it."""
MACHINE_ADDRESSES = IPv4Network("198.19.0.0/18")
SHARING_ADDRESSES = IPv4Network("198.19.64.0/18")
SERVICE_ADDRESSES = IPv4Network("198.19.128.0/17")

INTERFACE = "proa0"
WIREGUARD_PORT = 51871
"""It is not WireGuard's usual port, which the owner may need."""
MAP_PORT = 871
"""Here, a machine sends its map to the others. Only root can listen on such a port."""
PROXY_PORT = 872
"""Here, a machine's proxy answers the proxies of the others."""
NEWS_PORT = 875
"""A connection to it lets a machine fetch the caller's map, and ends when that is applied."""
OWN_PORTS = range(871, 876)
"""Proa's ports on the interface. Every machine's firewall admits the others, but no container."""

_NAME = re.compile(r"[\w:][\w.:%-]{0,252}", re.ASCII)
_KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
_DOMAIN = re.compile(r"[\w*][\w.*:/~%@+-]{0,1000}", re.ASCII)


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

    def describe(self, app: str) -> str:
        """Return what an application shares, and with whom."""
        return f"shares {service_name(app)}:{self.port} with {' and '.join(self.apps)}"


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

    def others(self, machine: str) -> dict[str, Peer]:
        """Return the machines in the private network, except for one."""
        peers = self.machines.items()
        return {name: peer for name, peer in peers if name != machine and not peer.is_removed}

    def copies(self, app: str) -> dict[str, Copy]:
        """Return the copies that should run, without those on removed machines."""
        removed = {name for name, peer in self.machines.items() if peer.is_removed}
        copies = self.apps.get(app, {})
        return {name: copy for name, copy in copies.items() if copy.runs and name not in removed}


def sharing_address(address: str) -> str:
    """Return a machine's second address, between which shared ports are used.

    No interface has it, so neither a program nor Docker's masquerading can send from it.
    """
    return str(ip_address(address) + MACHINE_ADDRESSES.num_addresses)


def service_name(app: str) -> str:
    """Return the name at which other applications reach the shared ports of this one."""
    return f"{app}.service.internal"


def service_address(app: str) -> str:
    """Return the address of that name. It is the same wherever the application runs."""
    return str(SERVICE_ADDRESSES[1 + _hash(app) % (SERVICE_ADDRESSES.num_addresses - 2)])


def transit_port(app: str, port: int) -> int:
    """Return the port that stands for a shared one between machines, where the name is unknown."""
    return 1 + (_hash(app) + port) % 65535


def _hash(app: str) -> int:
    return int.from_bytes(hashlib.sha256(app.encode()).digest()[:8])


def merge(one: FleetMap, other: FleetMap) -> FleetMap:
    """Return a map with the newer version of each entry."""
    apps = sorted({*one.apps, *other.apps})
    return FleetMap(
        machines=_newest(one.machines, other.machines),
        apps={app: _newest(one.apps.get(app, {}), other.apps.get(app, {})) for app in apps},
    )


def _newest[Entry: (Peer, Copy)](
    one: Mapping[str, Entry], other: Mapping[str, Entry]
) -> dict[str, Entry]:
    return {
        name: max((entries[name] for entries in (one, other) if name in entries), key=_rank)
        for name in sorted({*one, *other})
    }


def _rank(entry: Peer | Copy) -> tuple[int, int, str]:
    """The content decides between equal serials, so that all machines choose the same entry."""
    content = json.dumps(asdict(entry))
    if isinstance(entry, Peer):  # a removal takes priority over a change at the same time
        return entry.serial, entry.is_removed, content
    return entry.epoch, entry.serial, content


def endpoint(own: Peer, other: Peer) -> str:
    """Return where one machine reaches another, or "" if they have no version of IP in common."""
    own_addresses = [ip_address(text) for text in own.endpoints]
    versions = {address.version for address in own_addresses}
    usable = [
        address for address in map(ip_address, other.endpoints) if address.version in versions
    ]
    # If the owner reaches both at private addresses, they are most likely in one network.
    if usable and own_addresses[0].is_global:
        usable.sort(key=lambda address: not address.is_global)
    return str(usable[0]) if usable else ""


def valid_part(received: FleetMap) -> FleetMap:
    """Return a map without the entries whose values must not reach a file of settings."""
    machines = received.machines.items()
    apps = {
        app: {name: copy for name, copy in copies.items() if _is_valid_copy(name, copy)}
        for app, copies in received.apps.items()
        if _NAME.fullmatch(app)
    }
    return FleetMap(
        machines={name: peer for name, peer in machines if _is_valid_peer(name, peer)},
        apps={app: copies for app, copies in apps.items() if copies},
    )


def _is_valid_peer(name: str, peer: Peer) -> bool:
    try:
        address = ip_address(peer.address)
        # The scope of an IPv6 address may be any text.
        has_scope = any("%" in str(ip_address(text)) for text in peer.endpoints)
    except ValueError:
        return False
    is_named = bool(_NAME.fullmatch(name) and _KEY.fullmatch(peer.public_key))
    return is_named and address in MACHINE_ADDRESSES and not has_scope


def _is_valid_copy(machine: str, copy: Copy) -> bool:
    names = [machine, copy.moved_to or machine]
    names += [name for share in copy.shares for name in (share.service, *share.apps)]
    return (
        all(map(_NAME.fullmatch, names))
        and all(map(_DOMAIN.fullmatch, copy.domains))
        and all(0 < share.port < 1 << 16 for share in copy.shares)
    )
