"""Decide where connections to shared ports go, and who may open them. No disk, network or clock."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from proa.wire import apps, fleet_map
from proa.wire.fleet_map import Copy, FleetMap


@dataclass(frozen=True, kw_only=True)
class Route:
    """A shared port, as one machine sees it."""

    app: str
    port: int
    machines: tuple[str, ...]
    """Those that may get its connections, the preferred one first."""
    clients: tuple[str, ...] = ()
    """The applications on this machine that may connect."""
    sources: tuple[str, ...] = ()
    """The other machines that may connect through this one."""


def providers(known: FleetMap, own: str) -> dict[str, dict[str, Copy]]:
    """Return the copies that get connections, for each application that shares a port."""
    result = {}
    addresses = set()
    for app in sorted(filter(apps.NAME.fullmatch, known.apps)):
        copies = {name: copy for name, copy in _reachable(known, app, own).items() if copy.shares}
        if with_data := sorted(name for name, copy in copies.items() if copy.has_data):
            # Deployments reject a second one. After a race, all machines still choose the same.
            name = max(with_data, key=lambda name: copies[name].epoch)
            copies = {name: copies[name]}
        if copies and (address := fleet_map.service_address(app)) not in addresses:
            addresses.add(address)
            result[app] = copies
    return result


def plan(known: FleetMap, own: str) -> list[Route]:
    """Return the shared ports that this machine uses, has, or has had."""
    routes = []
    transit_ports = set()
    for app, copies in providers(known, own).items():
        for port in sorted({share.port for copy in copies.values() for share in copy.shares}):
            if (transit := fleet_map.transit_port(app, port)) not in transit_ports:
                transit_ports.add(transit)
                routes.append(_route(known, own, app, port, copies))
    return [route for route in routes if route.clients or route.sources or own in route.machines]


def _route(known: FleetMap, own: str, app: str, port: int, copies: dict[str, Copy]) -> Route:
    shares = {name: s for name, copy in copies.items() for s in copy.shares if s.port == port}
    named = {client for share in shares.values() for client in share.apps} - {app}
    running = {client: _reachable(known, client, own) for client in sorted(named)}
    former = {name for name, copy in known.apps[app].items() if copy.moved_to}
    # A former machine passes on the connections of those that have not heard of the move.
    sources = former.union(*running.values()) & known.others(own).keys()
    if own not in shares:
        # It sends none back, because two machines with different maps would form a loop.
        sources = sources - shares.keys() if own in former else set()
    return Route(
        app=app,
        port=port,
        machines=tuple(sorted(shares, key=lambda name: (name != own, name))),
        clients=tuple(client for client, machines in running.items() if own in machines),
        sources=tuple(sorted(sources)),
    )


def _reachable(known: FleetMap, app: str, own: str) -> dict[str, Copy]:
    copies = known.copies(app).items()
    is_connected = own in known.machines
    return {n: copy for n, copy in copies if n == own or (is_connected and n in known.machines)}


def used_by(known: FleetMap, client: str) -> list[str]:
    """Return the applications that share a port with this one."""
    return [
        app
        for app in sorted(known.apps)
        if any(client in share.apps for copy in known.copies(app).values() for share in copy.shares)
    ]


def partners(known: FleetMap, app: str) -> Iterator[str]:
    """Yield the machines whose routes depend on the copies of an application."""
    for provider, copies in known.apps.items():
        named = {name for copy in copies.values() for share in copy.shares for name in share.apps}
        if app in named:
            yield from known.copies(provider)
        elif provider == app:
            yield from (machine for client in named for machine in known.copies(client))
