"""The rules of ``proa.firewall``, and which of them are in effect.

The package ``firewall`` loads them into the kernel. This module is for everyone who only asks.
"""

from __future__ import annotations

import json
import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_interface, ip_network
from typing import TYPE_CHECKING

from proa.machine.system import FIREWALL_STATE
from proa.wire.record import dataclass

if TYPE_CHECKING:  # slow to import for cloud-config
    from proa.machine.system.machine import System

TABLE = "inet proa-firewall"
CLUSTER_PEERS = "/var/lib/proa/cluster/firewall.json"
"""The ``ports`` of this machine's services, and the ``addresses`` of the cluster's machines."""

ALL = "all"
LAST_PORT = 65535

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

_RULE = re.compile(
    r"(?:all|(?P<first>[0-9]{1,5})(?:-(?P<last>[0-9]{1,5}))?(?:/(?P<protocol>tcp|udp))?)"
    r"(?: from (?P<source>[^ %]+))?"
    r"(?: on (?P<interface>[A-Za-z0-9_.-]{1,15}))?"
    r"(?P<immediately> immediately)?"
)


@dataclass(frozen=True)
class Rule:
    """Open ports, and the clients that may use them."""

    first: int
    last: int
    protocol: str = "tcp"
    """``tcp``, ``udp``, or :data:`ALL` for all ports and protocols."""
    source: Network | None = None
    """The addresses that may connect, or None for all."""
    interface: str = ""
    """The interface on which they must arrive, or "" for any."""
    immediately: bool = False
    """Restrict SSH without waiting for a login that this rule admits."""

    @property
    def ports(self) -> str:
        return str(self.first) if self.first == self.last else f"{self.first}-{self.last}"

    @property
    def is_public(self) -> bool:
        """Whether everyone may connect, at least with one version of IP."""
        return not self.interface and (self.source is None or self.source.prefixlen == 0)

    def covers(self, port: int, protocol: str = "tcp") -> bool:
        return self.protocol in (protocol, ALL) and self.first <= port <= self.last

    def __str__(self) -> str:
        words = [{"tcp": self.ports, "udp": f"{self.ports}/udp", ALL: ALL}[self.protocol]]
        if self.source is not None:
            is_address = self.source.num_addresses == 1
            words.append(f"from {self.source.network_address if is_address else self.source}")
        if self.interface:
            words.append(f"on {self.interface}")
        if self.immediately:
            words.append("immediately")
        return " ".join(words)


def parse(text: str) -> Rule:
    """Return the rule in an entry of ``proa.firewall``, or raise ValueError with a reason."""
    match = _RULE.fullmatch(" ".join(text.split()))
    if match is None:
        raise ValueError('is not a port like 80, 53/udp, 8000-8100 or "5432 from 10.0.0.0/8"')
    if match["first"]:
        first = int(match["first"])
        last = int(match["last"] or first)
        protocol = match["protocol"] or "tcp"
    elif match["source"] or match["interface"]:
        first = 1
        last = LAST_PORT
        protocol = ALL
    else:
        raise ValueError('would open everything; add "from NETWORK" or "on INTERFACE"')
    if not 1 <= first <= last <= LAST_PORT:
        raise ValueError(f"needs ports from 1 to {LAST_PORT}, the lower one first")
    return Rule(
        first=first,
        last=last,
        protocol=protocol,
        source=_network(match["source"]) if match["source"] else None,
        interface=match["interface"] or "",
        immediately=bool(match["immediately"]),
    )


def _network(text: str) -> Network:
    try:
        written = ip_interface(text)
    except ValueError:
        raise ValueError('needs one IP address or network after "from"') from None
    if written.ip != written.network.network_address:
        raise ValueError(f"is ambiguous: write {written.ip} or {written.network}")
    if written.ip.is_unspecified and "/" not in text:
        raise ValueError('admits nobody; leave out "from" to admit everyone')
    return ip_network(text)


@dataclass(frozen=True)
class State:
    """What the firewall admits."""

    rules: tuple[Rule, ...]
    """The listed rules, and those for SSH, the cluster and WireGuard."""
    services: tuple[int, ...] = ()
    """The ports that are open to the machines of the cluster."""
    waiting: tuple[Rule, ...] = ()
    """The restrictions of SSH that take effect with the next login that they admit."""

    def as_json(self) -> dict[str, object]:
        return {
            "rules": [str(rule) for rule in self.rules],
            "services": list(self.services),
            "waiting": [str(rule) for rule in self.waiting],
        }

    @property
    def summary(self) -> str:
        """One line with all open ports."""
        parts = [str(rule) for rule in self.rules]
        parts += [f"{port} from the cluster" for port in self.services]
        return f"open: {', '.join(parts)}"

    @property
    def warning(self) -> str:
        """A sentence about the restrictions that wait, or ""."""
        if not self.waiting:
            return ""
        rules = " or ".join(f'"{rule}"' for rule in self.waiting)
        return f"SSH stays open as before until a login matches {rules}"


def read_state(system: System) -> State | None:
    """Return what the firewall admits, or None if it is off."""
    text = system.text(FIREWALL_STATE)
    if not text:
        return None
    saved = json.loads(text)
    return State(
        rules=tuple(map(parse, saved["rules"])),
        services=tuple(saved["services"]),
        waiting=tuple(map(parse, saved["waiting"])),
    )


def is_closed(system: System, port: int, protocol: str = "tcp") -> bool:
    """Return whether the firewall is on, and does not open a port to everyone."""
    state = read_state(system)
    if state is None:
        return False
    return not any(rule.is_public and rule.covers(port, protocol) for rule in state.rules)
