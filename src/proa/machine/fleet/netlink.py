"""Change the peers of the kernel's WireGuard one by one, as `wg syncconf` does.

The numbers are those of linux/netlink.h, linux/genetlink.h and linux/wireguard.h.
"""

from __future__ import annotations

import base64
import os
import socket
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_address

from proa.wire.fleet_map import INTERFACE, WIREGUARD_PORT, sharing_address

KEEPALIVE_SECONDS = 25
"""Keeps NAT and providers' firewalls open, so it is enough if one side reaches the other."""
_SESSION_SECONDS = 180

_NETLINK_GENERIC = 16
_REQUEST, _ACK, _DUMP = 0x1, 0x4, 0x300
_ERROR, _DONE = 2, 3
_NESTED = 0x8000
_CONTROL, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_GET_DEVICE, _SET_DEVICE = 0, 1
_DEVICE_NAME, _DEVICE_PRIVATE_KEY, _DEVICE_PEERS = 2, 3, 8
_PEER_KEY, _PEER_FLAGS, _PEER_ENDPOINT, _PEER_KEEPALIVE = 1, 3, 4, 5
_PEER_HANDSHAKE, _PEER_ALLOWED = 6, 9
_REMOVE = 1
_ALLOWED_FAMILY, _ALLOWED_ADDRESS, _ALLOWED_PREFIX = 1, 2, 3


@dataclass(frozen=True)
class Tunnel:
    """The connection with one other machine."""

    public_key: str
    address: str
    endpoint: str
    """An IP address, or ""."""

    @property
    def allowed(self) -> tuple[str, str]:
        """The addresses that the other machine has in the private network."""
        return self.address, sharing_address(self.address)


def set_tunnels(private_key: bytes, tunnels: Sequence[Tunnel], now: float) -> None:
    """Give the interface exactly these peers, or raise OSError. Existing sessions continue."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_GENERIC) as link:
        link.settimeout(30)
        (answer,) = _ask(link, _CONTROL, _GET_FAMILY, _attribute(_FAMILY_NAME, b"wireguard\0"))
        (family,) = struct.unpack("H", dict(_attributes(answer))[_FAMILY_ID])
        device = _attribute(_DEVICE_NAME, f"{INTERFACE}\0".encode())
        handshakes = dict(_handshakes(_ask(link, family, _GET_DEVICE, device, _DUMP)))
        wanted = {base64.b64decode(tunnel.public_key): tunnel for tunnel in tunnels}
        peers = [
            _attribute(_PEER_KEY, key) + _attribute(_PEER_FLAGS, struct.pack("I", _REMOVE))
            for key in handshakes.keys() - wanted.keys()
        ]
        for key, tunnel in wanted.items():
            has_session = now - handshakes.get(key, 0) < _SESSION_SECONDS
            peers.append(_attribute(_PEER_KEY, key) + _settings(tunnel, has_session=has_session))
        _ask(link, family, _SET_DEVICE, device + _attribute(_DEVICE_PRIVATE_KEY, private_key))
        for peer in peers:
            _ask(link, family, _SET_DEVICE, device + _list(_DEVICE_PEERS, peer))


def _handshakes(answers: Sequence[bytes]) -> Iterator[tuple[bytes, int]]:
    """Yield each peer's key, and the time of its last handshake."""
    for answer in answers:
        for _, peer in _attributes(dict(_attributes(answer)).get(_DEVICE_PEERS, b"")):
            values = dict(_attributes(peer))
            if _PEER_HANDSHAKE in values:  # a peer may continue in the next message
                yield values[_PEER_KEY], struct.unpack_from("q", values[_PEER_HANDSHAKE])[0]


def _settings(tunnel: Tunnel, *, has_session: bool) -> bytes:
    # The kernel takes the address from any other peer that has it.
    allowed = (
        _attribute(_ALLOWED_FAMILY, struct.pack("H", socket.AF_INET))
        + _attribute(_ALLOWED_ADDRESS, ip_address(address).packed)
        + _attribute(_ALLOWED_PREFIX, bytes([32]))
        for address in tunnel.allowed
    )
    settings = _list(_PEER_ALLOWED, *allowed)
    settings += _attribute(_PEER_KEEPALIVE, struct.pack("H", KEEPALIVE_SECONDS))
    # A session has the endpoint that works, which differs from the map's behind NAT.
    if tunnel.endpoint and not has_session:
        settings += _attribute(_PEER_ENDPOINT, _socket_address(tunnel.endpoint))
    return settings


def _socket_address(host: str) -> bytes:
    address = ip_address(host)
    port = struct.pack("!H", WIREGUARD_PORT)
    if address.version == 4:
        return struct.pack("H2s4s8x", socket.AF_INET, port, address.packed)
    return struct.pack("H2s4x16s4x", socket.AF_INET6, port, address.packed)


def _ask(
    link: socket.socket, family: int, command: int, attributes: bytes, flags: int = _ACK
) -> list[bytes]:
    """Send a request, and return the attributes of each answer."""
    body = struct.pack("BB2x", command, 1) + attributes
    link.send(struct.pack("IHHII", 16 + len(body), family, _REQUEST | flags, 0, 0) + body)
    answers: list[bytes] = []
    while True:
        data = link.recv(1 << 16)
        while data:
            size, kind = struct.unpack_from("IH", data)
            if kind in (_ERROR, _DONE):
                if code := -struct.unpack_from("i", data, 16)[0]:
                    raise OSError(code, f"cannot change {INTERFACE}: {os.strerror(code)}")
                return answers
            answers.append(data[20:size])
            data = data[size + -size % 4 :]


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _list(kind: int, *items: bytes) -> bytes:
    return _attribute(kind | _NESTED, b"".join(_attribute(_NESTED, item) for item in items))


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while data:
        size, kind = struct.unpack_from("HH", data)
        yield kind & ~_NESTED, data[4:size]
        data = data[size + -size % 4 :]
