"""Write the firewall as a table of nftables. Nothing here touches a machine.

A packet must pass all tables, so this one only restricts what Docker's and the owner's rules admit.
Docker forwards published ports with DNAT, or serves them with a proxy, so both ``input`` and
``forward`` check the list.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from proa.machine.system import NAMES_ADDRESS
from proa.machine.system.firewall import ALL, TABLE, Address, Rule
from proa.wire.fleet_map import SERVICE_ADDRESSES, SHARING_ADDRESSES

CONTAINER_INTERFACES = (
    *("docker*", "br-*", "cloud-metadata"),  # Docker
    *("ve-*", "vz-*"),  # systemd-nspawn
    *("podman*", "lxc*", "lxdbr*", "incusbr*", "virbr*"),
    *("cni*", "cali*"),  # Kubernetes
)
"""Trusted by name: an unknown bridge may lead to the internet."""

REMOVE = f"table {TABLE}\ndelete table {TABLE}\n"
"""Removes the table, if it exists."""

_SHARED_PORTS = f"{SHARING_ADDRESSES[0]}-{SERVICE_ADDRESSES[-1]}"
"""Another table decides who may use shared ports."""
_LOCAL_PORT = "th dport"
_PORT_BEFORE_DNAT = "ct original proto-dst"


def render(
    rules: Sequence[Rule],
    *,
    services: Collection[int] = (),
    peers: Collection[Address] = (),
    uplinks: Collection[str] = (),
) -> str:
    """Return a file that replaces the table in one transaction.

    The ports of ``services`` are open to ``peers``. ``uplinks`` are bridges that lead to other
    machines, whatever their names are.
    """

    def listed(port: str) -> list[str]:
        return [*(_accept(rule, port) for rule in rules), *_for_peers(services, peers, port)]

    chains = {
        "containers": [
            *(f'iifname "{name}" return' for name in sorted(uplinks)),
            *(f'iifname "{name}" accept' for name in CONTAINER_INTERFACES),
            f'meta iifkind "bridge" ip daddr {NAMES_ADDRESS} accept',
        ],
        "published": listed(_PORT_BEFORE_DNAT),
        "input": [
            "type filter hook input priority filter - 20; policy drop;",
            "ct state established,related accept",
            'iifname "lo" accept',
            "meta l4proto { icmp, igmp, ipv6-icmp } accept",
            "meta nfproto ipv4 udp dport 68 accept",  # DHCP
            "meta nfproto ipv6 udp dport 546 accept",
            "jump containers",
            "ct status dnat jump published",
            *listed(_LOCAL_PORT),
        ],
        # Closes the addresses of containers to neighbours that have a route to them.
        "direct": [
            *(f'oifname "{name}" accept' for name in sorted(uplinks)),
            *(f'oifname "{name}" drop' for name in CONTAINER_INTERFACES),
            'meta oifkind "bridge" drop',
        ],
        "forward": [
            "type filter hook forward priority filter - 20; policy accept;",
            "ct state established,related accept",
            "jump containers",
            *(_accept(rule, "") for rule in rules if rule.protocol == ALL),
            "ct status dnat jump published",
            f"ct status dnat ct original ip daddr {_SHARED_PORTS} accept",
            "ct status dnat drop",
            *(f'iifname "{name}" goto direct' for name in sorted(uplinks)),
            'meta iifkind "bridge" accept',  # containers on a bridge with another name
            "goto direct",
        ],
    }
    lines = [f"table {TABLE} {{"]
    for name, statements in chains.items():
        lines.append(f"\tchain {name} {{")
        lines += [f"\t\t{statement}" for statement in statements]
        lines.append("\t}")
    lines.append("}")
    return REMOVE + "".join(f"{line}\n" for line in lines)


def _accept(rule: Rule, port: str) -> str:
    """Return the statement for a rule. ``port`` is the expression that it compares."""
    words = []
    if rule.interface:
        words.append(f'iifname "{rule.interface}"')
    if rule.source is not None:
        words.append(f"{_family(rule.source.version)} saddr {rule.source}")
    if rule.protocol != ALL:
        words.append(f"meta l4proto {rule.protocol} {port} {rule.ports}")
    return " ".join((*words, "accept"))


def _for_peers(services: Collection[int], peers: Collection[Address], port: str) -> Iterator[str]:
    for version in (4, 6):
        addresses = [address for address in peers if address.version == version]
        if addresses and services:
            source = f"{_family(version)} saddr {_set(addresses)}"
            for protocol in ("tcp", "udp"):
                yield f"{source} meta l4proto {protocol} {port} {_set(services)} accept"


def _family(version: int) -> str:
    return "ip" if version == 4 else "ip6"


def _set(elements: Iterable[object]) -> str:
    return f"{{ {', '.join(sorted({str(element) for element in elements}))} }}"
