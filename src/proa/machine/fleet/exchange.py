"""Send the map to other machines (proa-fleet-map.socket), and fetch theirs.

WireGuard proves which machine has an address, so the exchange needs no further authentication.
"""

from __future__ import annotations

import contextlib
import functools
import json
import socket
import threading
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass

from proa.machine.fleet import HAS_CONNECTED, NETDEV, SOCKETS, store
from proa.machine.system.machine import System
from proa.wire import fleet_map, tasks
from proa.wire.fleet_map import INTERFACE, MAP_PORT, NEWS_PORT, FleetMap

MAX_BYTES = 4 << 20

_AT_ONCE = 32
_CONNECT_SECONDS = 2.0
_PAUSE_SECONDS = 0.25
_GRACE_SECONDS = 2.0
_APPLY_SECONDS = 20.0


@dataclass(frozen=True)
class Fetched:
    """The result of asking other machines for their maps."""

    answered: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    has_changed: bool = False
    """Whether they knew something new. The caller then applies the map."""


def listen(system: System) -> None:
    """Offer the map while this machine is in the private network."""
    # The sockets are bound to the interface, so systemd cannot open them earlier in the boot.
    if system.path(NETDEV).exists():
        system.output("systemctl", "start", *SOCKETS)


def fetch(system: System, seconds: float, names: Collection[str] | None = None) -> Fetched:
    """Merge the maps of other machines into this one's, trying for at most ``seconds``.

    It waits for each machine in ``names``. Without them, it asks all machines, and returns shortly
    after the first answer, so that a dead machine does not delay it.
    """
    peers = store.read(system).others(store.own_name(system))
    addresses = {name: peers[name].address for name in peers if names is None or name in names}
    maps = _download_all(addresses, seconds, waits_for_all=names is not None)
    has_changed = bool(maps) and store.change(
        system, lambda own: functools.reduce(fleet_map.merge, maps.values(), own)
    )
    if maps and not system.path(HAS_CONNECTED).exists():
        with contextlib.suppress(OSError):  # the disk is full, and the next call tries again
            system.files.replace(system.path(HAS_CONNECTED), "")
    asked = frozenset(addresses if names is None else names)
    return Fetched(frozenset(maps), asked - maps.keys(), has_changed)


def announce(system: System, names: Collection[str]) -> None:
    """Let these machines fetch and apply this one's map, and wait until they have.

    One that does not answer gets the map later.
    """
    peers = store.read(system).others(store.own_name(system))
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        pool.map(_call, (peers[name].address for name in names if name in peers))


def _call(address: str) -> None:
    with (
        contextlib.suppress(OSError),
        _connection(address, NEWS_PORT, _CONNECT_SECONDS) as stream,
    ):
        stream.settimeout(_APPLY_SECONDS)
        stream.recv(1)


def _download_all(
    addresses: dict[str, str], seconds: float, *, waits_for_all: bool
) -> dict[str, FleetMap]:
    end = time.monotonic() + seconds
    stop = threading.Event()
    grace = threading.Timer(_GRACE_SECONDS, stop.set)
    maps: dict[str, FleetMap] = {}
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        jobs = {pool.submit(_keep_asking, addresses[name], end, stop): name for name in addresses}
        for job in as_completed(jobs):
            if (received := job.result()) is not None:
                if not (maps or waits_for_all):
                    grace.start()
                maps[jobs[job]] = received
    grace.cancel()
    return maps


def _keep_asking(address: str, end: float, stop: threading.Event) -> FleetMap | None:
    while time.monotonic() < end and not stop.is_set():
        try:
            document = json.loads(_download(address, end))
            return fleet_map.valid_part(tasks.decode(FleetMap, document))
        except OSError:
            stop.wait(_PAUSE_SECONDS)
        except (ValueError, TypeError, RecursionError) as error:
            print(f"ignoring the map of {address}: {error}")
            break
    return None


def _download(address: str, end: float) -> bytes:
    data = bytearray()
    with _connection(address, MAP_PORT, min(_CONNECT_SECONDS, _left(end))) as stream:
        while len(data) <= MAX_BYTES:
            stream.settimeout(_left(end))
            if not (chunk := stream.recv(1 << 16)):
                return bytes(data)
            data += chunk
    raise ValueError(f"it is larger than {MAX_BYTES} bytes")


@contextlib.contextmanager
def _connection(address: str, port: int, seconds: float) -> Iterator[socket.socket]:
    with socket.socket() as stream:
        # Early in a boot, the default route would lead to anybody who claims the address.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, INTERFACE.encode())
        stream.settimeout(seconds)
        stream.connect((address, port))
        yield stream


def _left(end: float) -> float:
    if (seconds := end - time.monotonic()) <= 0:
        raise TimeoutError
    return seconds
