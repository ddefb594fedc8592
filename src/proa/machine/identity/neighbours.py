"""Compare this machine's addresses with the recorded ones, and look for its original."""

from __future__ import annotations

import contextlib
import json
import select
import socket
import time
from collections.abc import Collection
from dataclasses import dataclass
from ipaddress import ip_address

from proa.machine.identity.decide import Address
from proa.machine.system.machine import System
from proa.wire import fleet_map

ADDRESSES = "/var/lib/proa/addresses.json"
"""The output of `ip -json address`. proa-addresses.service writes it."""
_JOINED = "/var/lib/proa/cluster/joined.json"

# Interfaces that lead to other machines, and not to containers: Docker's bridges are "br-ID".
_OUTSIDE = ("e", "bond", "vlan", "br0", "br1")

_ARP = 0x0806
# Ethernet and IPv4, the lengths of their addresses, and the operation (RFC 826).
_REQUEST = bytes.fromhex("0001080006040001")
_REPLY = bytes.fromhex("0001080006040002")
_PROBES = 3
_PROBE_SECONDS = 1.0


@dataclass(frozen=True)
class Link:
    name: str
    card: str
    addresses: tuple[str, ...]


def links(text: str) -> list[Link]:
    """Return the interfaces in the output of `ip -json address`."""
    try:
        return [
            Link(
                link["ifname"],
                link.get("address", ""),
                tuple(
                    address["local"]
                    for address in link["addr_info"]
                    if address.get("scope") == "global"
                ),
            )
            for link in json.loads(text)
        ]
    except (ValueError, KeyError, TypeError):
        return []


def recorded(system: System) -> set[str]:
    """Return the addresses at which other machines know the identity on this disk."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        joined = json.loads(system.text(_JOINED))["address"]
        if ip_address(joined) not in fleet_map.NETWORK:  # every copy has that one
            return {joined}
    # Further addresses may move between machines.
    recorded_links = links(system.text(ADDRESSES))
    return {
        neighbour.addresses[0]
        for neighbour in recorded_links
        if neighbour.addresses and neighbour.name.startswith(_OUTSIDE)
    }


def compare(old: set[str], current: Collection[Link]) -> Address:
    """Return whether this machine has the ``old`` addresses."""
    own = {address for link in current for address in link.addresses}
    if not old or not own:
        return "unknown"
    return "same" if old <= own else "other"


def answers(old: Collection[str], cards: Collection[str], current: Collection[Link]) -> bool:
    """Return whether another machine answers at an ``old`` address with one of the ``cards``.

    These are ARP probes without a sender's address (RFC 5227), which change no neighbour's cache.
    """
    targets = [socket.inet_aton(address) for address in old if ":" not in address]
    others = {*cards} - {link.card for link in current}
    if not targets or not others:
        return False
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ARP)) as arp:
        for _ in range(_PROBES):
            for link in current:
                _probe(arp, link, targets)
            end = time.monotonic() + _PROBE_SECONDS
            while (left := end - time.monotonic()) > 0 and select.select([arp], [], [], left)[0]:
                packet = arp.recv(64)
                card = packet[8:14].hex(":")
                address = packet[14:18]
                if packet.startswith(_REPLY) and card in others and address in targets:
                    return True
    return False


def _probe(arp: socket.socket, link: Link, targets: Collection[bytes]) -> None:
    for target in targets if link.addresses else ():
        with contextlib.suppress(OSError, ValueError):  # it is down, or a tunnel
            packet = _REQUEST + bytes.fromhex(link.card.replace(":", "")) + bytes(10) + target
            arp.sendto(packet, (link.name, _ARP, 0, 0, b"\xff" * 6))
