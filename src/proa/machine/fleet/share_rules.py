"""Write the table of nftables for shared ports. Nothing here touches a machine.

A client's connection goes to the service's fixed address. Its machine recognises the client by
its bridge, and sends the connection to a container, or to another machine's sharing address.

A connection that cannot be served is dropped, not refused. TCP repeats its first packet, and since
connection tracking forgets that packet after a second, each attempt takes the present route.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from proa.machine.fleet.share_routes import Route
from proa.machine.system import NAMES_ADDRESS
from proa.wire import fleet_map
from proa.wire.fleet_map import INTERFACE, SERVICE_ADDRESSES, SHARING_ADDRESSES

TABLE = "inet proa-shares"
REMOVE = f"table {TABLE}\ndelete table {TABLE}\n"

_NAMES_IPV6 = "fd70:726f:61::53"
_NAMES_PORT = 1053
"""Knot DNS listens there (/usr/share/proa/knot.conf)."""
_QUESTION_OFFSET = 8 + 12  # after the headers of UDP and DNS
_SHARED = f"{SHARING_ADDRESSES[0]}-{SERVICE_ADDRESSES[-1]}"
_IS_SHARED = f"ct original ip daddr {_SHARED}"
_SYN = "tcp flags & (syn | ack) == syn"
_SYN_ACK = "tcp flags & (syn | ack) == syn | ack"
_RESET = "meta l4proto tcp reject with tcp reset"
_UNREACHABLE = "icmp type destination-unreachable icmp code != frag-needed"
_SILENT_SECONDS = 30


@dataclass(frozen=True, kw_only=True)
class Host:
    """What the rules need to know besides the routes."""

    name: str
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The sharing address of each machine."""
    bridges: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The interfaces of each application's own networks."""
    containers: Mapping[tuple[str, int], str] = field(default_factory=dict)
    """The address behind each port of an application, unless its connections must wait."""


def render(routes: Sequence[Route], host: Host) -> str:
    """Return a file that replaces the table in one transaction."""
    table = _Table(host)
    for number, route in enumerate(routes):
        table.add(f"port{number}", route)
    client_bridges = {bridge for route in routes for bridge in table.client_bridges(route)}
    used = sorted({route.app for route in routes if route.clients})
    own = host.addresses.get(host.name)
    chains = {
        "prerouting": [
            "type nat hook prerouting priority dstnat - 20;",
            *_if_any(client_bridges, "iifname {} udp dport 53 jump questions"),
            *table.entrances,
            # Another machine may know of a client or a move that this one has not heard of yet.
            f'iifname "{INTERFACE}" ip daddr {SHARING_ADDRESSES} drop',
        ],
        "output": [
            "type nat hook output priority -120;",
            "udp dport 53 jump questions",  # Docker asks some name servers from the host
        ],
        "questions": [f"{_question(fleet_map.service_name(app))} goto names" for app in used],
        "names": [
            f"meta l4proto udp dnat ip to {NAMES_ADDRESS}:{_NAMES_PORT}",
            f"meta l4proto udp dnat ip6 to [{_NAMES_IPV6}]:{_NAMES_PORT}",
        ],
        "forward": [
            "type filter hook forward priority filter - 25;",  # after the gate of a deployment
            f"ct state invalid ip daddr {_SHARED} drop",
            f"{_IS_SHARED} ct direction original goto requests",
            f"{_IS_SHARED} goto replies",
        ],
        "requests": [*table.requests, _RESET, "reject"],
        "replies": [
            "tcp flags & rst == rst tcp sequence 0 drop",  # nothing listens yet
            f"{_UNREACHABLE} drop",
            *table.replies,
        ],
        "local": [
            "type filter hook output priority filter - 25;",
            f"{_IS_SHARED} ct status dnat {_UNREACHABLE} drop",
            f"ct state new ip daddr {_SHARED} {_RESET}",
        ],
        "postrouting": [
            "type nat hook postrouting priority srcnat - 20;",
            "ct status ! dnat accept",
            *([f'{_IS_SHARED} oifname "{INTERFACE}" snat ip to {own}'] if own else []),
            f"{_IS_SHARED} masquerade",  # the container may have no route to the client
        ],
        **table.chains,
    }
    lines = [
        f"table {TABLE} {{",
        "\tct timeout retry { protocol tcp; l3proto ip; policy = { syn_sent: 1 }; }",
        *(
            f"\tset {name} {{ type inet_proto; flags dynamic; timeout {_SILENT_SECONDS}s; }}"
            for name in table.sets
        ),
    ]
    for name, statements in chains.items():
        lines += [f"\tchain {name} {{", *(f"\t\t{line}" for line in statements), "\t}"]
    return REMOVE + "".join(f"{line}\n" for line in (*lines, "}"))


class _Table:
    """Collects the rules of the routes."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.entrances: list[str] = []
        self.requests: list[str] = []
        self.replies: list[str] = []
        self.chains: dict[str, list[str]] = {}
        self.sets: list[str] = []

    def client_bridges(self, route: Route) -> set[str]:
        return {bridge for app in route.clients for bridge in self._host.bridges.get(app, ())}

    def add(self, name: str, route: Route) -> None:
        host = self._host
        is_here = host.name in route.machines
        transit = fleet_map.transit_port(route.app, route.port)
        container = host.containers.get((route.app, route.port)) if is_here else None
        local = [(container, route.port)] if container else []
        remote = [
            (host.addresses[other], transit) for other in route.machines if other != host.name
        ]
        if bridges := self.client_bridges(route):
            address = fleet_map.service_address(route.app)
            self._admit(name, "clients", f"iifname {_names(bridges)}", address, route.port)
            self._choose(f"{name}-clients", [*local, *remote])
        if route.sources:
            sources = ", ".join(host.addresses[source] for source in route.sources)
            origin = f'iifname "{INTERFACE}" ip saddr {{ {sources} }}'
            self._admit(name, "machines", origin, host.addresses[host.name], transit)
            self._choose(f"{name}-machines", local if is_here else remote)
        exits = {INTERFACE, *(host.bridges.get(route.app, ()) if is_here else ())}
        self.chains[name] = [f"oifname {_names(exits)} accept", f"{_SYN} drop", _RESET]

    def _admit(self, name: str, kind: str, origin: str, address: str, port: int) -> None:
        """Route new connections from an origin, and keep checking the packets of existing ones."""
        self.entrances.append(f"{origin} ip daddr {address} tcp dport {port} goto {name}-{kind}")
        original = f"ct original ip daddr {address} meta l4proto tcp ct original proto-dst {port}"
        self.requests.append(f"{origin} {original} goto {name}")

    def _choose(self, chain: str, targets: Sequence[tuple[str, int]]) -> None:
        """Send a connection to the first target that has answered its last one."""
        rules = self.chains[chain] = ['ct timeout set "retry"']
        if len(targets) < 2:
            rules.append(_dnat(*targets[0]) if targets else "drop")
            return
        for number, (address, port) in enumerate(targets):
            silent = f"{chain}-silent{number}"
            self.sets.append(silent)
            rules.append(f"meta l4proto != @{silent} {_dnat(address, port)}")
            entry = f"@{silent} {{ meta l4proto }}"  # the set is a flag, with any constant key
            self.requests.insert(0, f"ip daddr {address} tcp dport {port} {_SYN} update {entry}")
            self.replies.append(f"ip saddr {address} tcp sport {port} {_SYN_ACK} delete {entry}")
        for number, target in enumerate(targets):
            rules.append(f"numgen inc mod {len(targets) - number} 0 {_dnat(*target)}")


def _dnat(address: str, port: int) -> str:
    return f"meta l4proto tcp dnat ip to {address}:{port}"


def _question(name: str) -> str:
    """Return the expression for a DNS query about a name. One comparison has 16 bytes at most."""
    encoded = b"".join(bytes([len(label)]) + label.encode() for label in (*name.split("."), ""))
    chunks = {start: encoded[start : start + 16] for start in range(0, len(encoded), 16)}
    return " ".join(
        f"@th,{(_QUESTION_OFFSET + start) * 8},{len(chunk) * 8} 0x{chunk.hex()}"
        for start, chunk in chunks.items()
    )


def _if_any(interfaces: Collection[str], rule: str) -> Iterator[str]:
    if interfaces:
        yield rule.format(_names(interfaces))


def _names(interfaces: Iterable[str]) -> str:
    return f"{{ {', '.join(map(json.dumps, sorted(interfaces)))} }}"
