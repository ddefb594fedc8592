"""Notice machines that are up, but cannot be reached in the private network.

The update server reports a machine that is down. The cluster does not notice every broken link,
because its machines only need to reach one of its members.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor

from proa.machine.fleet import LINKS
from proa.machine.system.machine import System
from proa.wire.fleet_map import INTERFACE, WIREGUARD_PORT, Peer

LASTING_SECONDS = 300
SSH_PORT = 22

_PING_SECONDS = 3
_CONNECT_SECONDS = 3


def answers(system: System, peer: Peer, seconds: int) -> bool:
    """Return whether a machine answers in the private network. Proa's firewall admits ping."""
    end = system.monotonic() + seconds
    while not _ping(system, seconds, f"-I{INTERFACE}", peer.address):
        if system.monotonic() > end:
            return False
        system.sleep(0.5)  # ping ends at once while WireGuard knows no endpoint
    return True


def accepts(address: str, port: int) -> bool:
    """Return whether a TCP port accepts a connection."""
    try:
        socket.create_connection((address, port), _CONNECT_SECONDS).close()
    except OSError:
        return False
    return True


def outside_addresses(peer: Peer, own: Peer | None) -> list[str]:
    """Return the addresses at which another machine may answer outside of the private network."""
    # Machines behind different routers can have the same address.
    return [address for address in peer.endpoints if not (own and address in own.endpoints)]


def broken(system: System) -> dict[str, float]:
    """Return the kernel's uptime since which each broken link is known, by name."""
    return dict(json.loads(system.text(LINKS) or "{}"))


def record(system: System, own: Peer, peers: Mapping[str, Peer], silent: Collection[str]) -> None:
    """Test the links to the machines that have sent no map. All other links count as working."""

    def is_broken(name: str) -> bool:
        outside = outside_addresses(peers[name], own)
        return not answers(system, peers[name], _PING_SECONDS) and any(
            _ping(system, _PING_SECONDS, address) for address in outside[:3]
        )

    before = broken(system)
    with ThreadPoolExecutor(16) as pool:
        results = dict(zip(silent, pool.map(is_broken, silent), strict=True))
    after = {name: before.get(name, system.kernel_uptime) for name in results if results[name]}
    if after != before:
        system.files.replace(system.path(LINKS), json.dumps(after))


def problem(system: System) -> str:
    """Return a sentence about the links that stay broken, or ""."""
    known = broken(system).items()
    names = sorted(name for name, since in known if system.kernel_uptime - since >= LASTING_SECONDS)
    if not names:
        return ""
    return (
        f"the private network does not reach {', '.join(names)}; check that the provider admits"
        f" UDP port {WIREGUARD_PORT}, and run `proa deploy`"
    )


def _ping(system: System, seconds: int, *target: str) -> bool:
    return system.run(["ping", "-nq", "-c1", f"-w{seconds}", *target], seconds + 30).code == 0
