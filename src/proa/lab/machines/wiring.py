"""Work on the bridge between the machines: open sockets there, cut connections, capture packets."""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import socket
import struct
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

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
def tapping(
    network: Network, addresses: Collection[str], receive: Callable[[bytes], None]
) -> Iterator[Callable[[], None]]:
    """Pass on every Ethernet frame from one of these IPv4 addresses to another.

    Yield a function that waits for the frames so far, and raises an error if any were missed.
    """
    wanted = {socket.inet_aton(address) for address in addresses}
    stop = threading.Event()
    is_idle = threading.Event()
    tap = open_socket(network, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))

    def read() -> None:
        while not stop.is_set():
            if not select.select([tap], [], [], 0)[0]:
                is_idle.set()
                time.sleep(0.02)
                continue
            frame, (_, _, direction, *_) = tap.recvfrom(1 << 17)
            # Each frame enters the bridge through one port, and leaves it through another.
            is_leaving = direction == socket.PACKET_OUTGOING
            if is_leaving and frame[12:14] == _IPV4 and {frame[26:30], frame[30:34]} <= wanted:
                receive(frame)

    def catch_up() -> None:
        for _ in range(2):  # the first signal may be for an earlier look at the socket
            is_idle.clear()
            if not is_idle.wait(60):
                raise UserError("the capture cannot keep up with the packets")
        _, missed = struct.unpack("II", tap.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        if missed:
            raise UserError(f"the capture has missed {missed} packets")

    with tap:
        tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 512 << 20)
        thread = threading.Thread(target=read, daemon=True)
        thread.start()
        try:
            yield catch_up
        finally:
            stop.set()
            thread.join()


@dataclass
class Search:
    """What the frames between some machines have contained. :func:`searching` fills it."""

    words: Collection[bytes]
    catch_up: Callable[[], None] = lambda: None
    """As in :func:`tapping`."""
    packets: int = 0
    udp_bytes: Counter[int] = field(default_factory=Counter)
    """By the destination's port."""
    found: dict[bytes, bytes] = field(default_factory=dict)
    """The start of the first frame that had each word."""

    def add(self, frame: bytes) -> None:
        self.packets += 1
        if frame[23] == socket.IPPROTO_UDP:
            self.udp_bytes[int.from_bytes(frame[36:38])] += len(frame)
        for word in self.words:
            if word in frame:
                self.found.setdefault(word, frame[:300])


@contextlib.contextmanager
def searching(
    network: Network, addresses: Collection[str], words: Collection[bytes]
) -> Iterator[Search]:
    """Search the frames between these addresses for words, without keeping them."""
    search = Search(words)
    with tapping(network, addresses, search.add) as search.catch_up:
        yield search
