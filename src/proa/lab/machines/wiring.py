"""Work on the bridge between the machines: open sockets there, cut connections, capture packets."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor

from proa.testbed.machines.network import Network
from proa.wire.errors import UserError

# From Linux's headers.
_CLONE_NEWNET = 0x40000000
_ETH_P_ALL = 3
_SO_RCVBUFFORCE = 33
_SOL_PACKET = 263
_PACKET_STATISTICS = 6

_IPV4 = b"\x08\x00"

# The forward hook sees frames between two ports, the others those of the bridge's own address.
_RULES = """\
table bridge lab
delete table bridge lab
table bridge lab {{
    chain cut {{
        {rules}
    }}
    chain forward {{ type filter hook forward priority 0; jump cut; }}
    chain input {{ type filter hook input priority 0; jump cut; }}
    chain output {{ type filter hook output priority 0; jump cut; }}
}}
"""


def open_socket(
    network: Network, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, proto: int = 0
) -> socket.socket:
    """Return a socket in the bridge's namespace. A forwarded port would accept every connection."""

    def create() -> socket.socket:
        with network.namespace.open("rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return socket.socket(family, kind, proto)

    with ThreadPoolExecutor(1) as pool:  # only that thread changes its namespace
        return pool.submit(create).result()


def cut(network: Network, pairs: Collection[tuple[str, str]]) -> None:
    """Drop all packets between these pairs of IPv4 addresses, and no others."""
    both_ways = [*pairs, *((other, one) for one, other in pairs)]
    rules = "\n".join(f"ip saddr {one} ip daddr {other} drop" for one, other in both_ways)
    script = _RULES.format(rules=rules).encode()
    subprocess.run([*network.enter(), "nft", "-f", "-"], input=script, check=True)


@contextlib.contextmanager
def capturing(network: Network, addresses: Collection[str]) -> Iterator[list[bytes]]:
    """Yield a list that gets every Ethernet frame from one of these IPv4 addresses to another."""
    wanted = {socket.inet_aton(address) for address in addresses}
    frames: list[bytes] = []
    stop = threading.Event()
    with open_socket(network, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL)) as tap:
        tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 512 << 20)
        tap.settimeout(0.05)

        def receive() -> None:
            while True:
                try:
                    frame, (_, _, direction, *_) = tap.recvfrom(1 << 17)
                except OSError:  # a timeout, or a port has gone with its machine
                    if stop.is_set():
                        return
                    continue
                # Each frame enters the bridge through one port, and leaves it through another.
                is_leaving = direction == socket.PACKET_OUTGOING
                if is_leaving and frame[12:14] == _IPV4 and {frame[26:30], frame[30:34]} <= wanted:
                    frames.append(frame)

        thread = threading.Thread(target=receive, daemon=True)
        thread.start()
        try:
            yield frames
        finally:
            stop.set()
            thread.join(10)
        _, missed = struct.unpack("II", tap.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        if missed:
            raise UserError(f"the capture has missed {missed} packets")
