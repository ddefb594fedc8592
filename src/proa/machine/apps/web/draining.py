"""Refuse connections around a reboot, so that clients take another machine's address at once.

The refusal is an element of an nftables set with a timeout, so it cannot outlast a failure here.
"""

from __future__ import annotations

from collections.abc import Iterable

from proa.machine.apps import requests, store
from proa.machine.apps.store import App
from proa.machine.apps.web import caddy, destinations, handover, proxy
from proa.machine.fleet import store as map_store
from proa.machine.system import docker
from proa.machine.system.machine import System
from proa.wire.fleet_map import PROXY_PORT

STARTING = "/run/proa/proxy-starting"
"""Exists while connections are refused after a boot."""

_DRAIN_SECONDS = 30
_DRAIN_ALONE_SECONDS = 5
"""Without other machines, draining is a part of the outage."""
_START_SECONDS = 90
_POLL_SECONDS = 0.5
_TABLE = "inet proa-draining"
# The machine's own checks and its containers need the proxy to get ready.
_RULES = """\
table {table}
delete table {table}
table {table} {{
    set ports {{ type inet_service; flags timeout; elements = {{ {ports} }}; }}
    chain input {{
        type filter hook input priority filter - 10;
        iifname {{ "lo", "docker*", "br-*" }} accept
        tcp dport @ports tcp flags & (syn | ack) == syn reject with tcp reset
    }}
}}
"""


def before_shutdown(system: System) -> None:
    """Refuse new connections, close the idle ones, and wait for the requests in progress."""
    if not proxy.all_ports(system):
        return
    has_peers = proxy.knows_peers(system)
    seconds = _DRAIN_SECONDS if has_peers else _DRAIN_ALONE_SECONDS
    if has_peers:
        # Caddy drops the connections that have not sent their request when it stops.
        _refuse(system, seconds)
        system.sleep(handover.HANDSHAKE_SECONDS)
    docker.run(system, "kill", "--signal=TERM", proxy.CONTAINER, seconds=10)
    if has_peers:
        system.sleep(caddy.FAREWELL_SECONDS)
    peers = map_store.read(system).others(map_store.own_name(system)).values()
    targets = {(peer.address, PROXY_PORT) for peer in peers}
    for app in store.all_apps(system):
        addresses = proxy.addresses(app, destinations.routes(app))
        targets |= {(address, route.port) for route, address in addresses.items()}
    proxy.drain(system, sorted(targets), seconds)


def before_start(system: System) -> None:
    """Refuse connections while the proxy starts, if other machines answer meanwhile.

    Otherwise, a request is better off waiting in the proxy. After a quiet update, that still runs.
    """
    if docker.has_process(system) or handover.listeners(system, 80):
        return
    if proxy.knows_peers(system) and _replicated(system):
        system.path(STARTING).touch()
        _refuse(system, _START_SECONDS)


def after_start(system: System) -> None:
    """Accept connections as soon as the applications answer that also run on other machines."""
    deadline = system.monotonic() + _START_SECONDS
    try:
        waiting = _replicated(system)
        while (waiting := _silent(waiting)) and system.monotonic() < deadline:
            system.sleep(_POLL_SECONDS)
    finally:
        system.run(["nft", f"delete table {_TABLE}"], 60)
        system.path(STARTING).unlink(missing_ok=True)


def _replicated(system: System) -> list[App]:
    known, name = map_store.read(system), map_store.own_name(system)
    return [
        app
        for app in store.all_apps(system)
        if (current := app.current()) and current.routes
        if name in known.copies(app.name) and len(known.copies(app.name)) > 1
    ]


def _silent(apps: Iterable[App]) -> list[App]:
    return [app for app in apps if app.current() and requests.ask_guard(app)]


def _refuse(system: System, seconds: int) -> None:
    ports = ", ".join(f"{port} timeout {seconds}s" for port in proxy.all_ports(system))
    file = system.run_dir / "draining.nft"
    file.write_text(_RULES.format(table=_TABLE, ports=ports))
    if (result := system.run(["nft", "--file", str(file)], 60)).code != 0:
        print(f"cannot refuse connections: {result.output.strip()}", flush=True)
