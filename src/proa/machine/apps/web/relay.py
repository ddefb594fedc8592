"""Write Caddy's routes by which a fleet's proxies pass on requests. No disk, network or clock.

Caddy repeats only a request for which it could not connect, and resolves its upstreams again for
each attempt. Here, the name to resolve follows from the address of the last attempt. So Caddy's
``/etc/hosts`` is a linked list, and no failure and no move needs a reload:

    the local service -> another machine -> the next one -> ... -> NOBODY -> the local service
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from proa.wire.app_settings import HEALTH_PATH
from proa.wire.fleet_map import MACHINE_ADDRESSES, PROXY_PORT

Json = dict[str, Any]

SERVER = "peers"
"""Caddy's name for the server on :data:`PROXY_PORT`."""
NOBODY = "224.0.0.2"
"""The address of a missing machine. A connection to it fails at once."""
UNLESS = "unless"
"""The machine whose private address this parameter has rejects the request for its health."""

_HOPS = "Proa-Hops"
"""Has a letter for each machine that has forwarded a request of another proxy."""
_MAX_HOPS = 4
_ATTEMPT = {"name": "{proa.name}", "port": "{proa.port}"}
_MACHINE = r"^({}\.{}\..*)$".format(*MACHINE_ADDRESSES.network_address.packed)


def open_name(upstream: str) -> str:
    """Return the name of a service for visitors. It is closed during a hold, and after a move."""
    return f"open.{upstream}"


def peer_name(upstream: str, after: str = "local") -> str:
    """Return the name of the machine that gets a visitor's request after one with an address."""
    return f"after-{after}.{upstream}"


def successor_name(upstream: str) -> str:
    """Return the name of the machine to which the application has moved."""
    return f"moved.{upstream}"


def upstreams(source: Json) -> Json:
    """Return a reverse proxy's upstreams, with the name and the port of the current attempt."""
    # If a visitor leaves, the lookup fails, but only an attempt to connect ends the request.
    after_error = [{"dial": f"{NOBODY}:{PROXY_PORT}"}]
    return {"dynamic_upstreams": source | _ATTEMPT, "upstreams": after_error}


def for_visitors(upstream: str, port: int, is_check: Json) -> list[Json]:
    """Return the routes that choose the names. The machine's own checks never leave it."""
    unforged = {"handler": "headers", "request": {"delete": [_HOPS]}}
    anywhere = _attempts(open_name(upstream), port, peer_name(upstream), peer_name(upstream, "$1"))
    return _either(is_check, [_attempts(upstream, port)], [unforged, anywhere])


def for_peers(upstream: str, port: int) -> list[Json]:
    """Return the routes that choose the names for a request of another proxy.

    It only follows a move. Machines with outdated maps may disagree, so the hops are limited.
    """
    here = open_name(upstream)
    visitor = {
        "handler": "vars",
        "client_ip": "{http.request.header.X-Real-Ip}",
        "scheme": "{http.request.header.X-Forwarded-Proto}",
    }
    count = {
        "handler": "headers",
        "request": {"set": {_HOPS: [f"{{http.request.header.{_HOPS}}}x"]}},
    }
    onward = _attempts(here, port, successor_name(upstream))
    is_last = {"header": {_HOPS: ["x" * _MAX_HOPS + "*"]}}
    return [{"handle": [visitor]}, *_either(is_last, [_attempts(here, port)], [count, onward])]


def _either(match: Json, then: list[Json], otherwise: list[Json]) -> list[Json]:
    return [
        {"group": "names", "match": [match], "handle": then},
        {"group": "names", "handle": otherwise},
    ]


def _attempts(local: str, port: int, first: str = "", further: str = "") -> Json:
    """Return the handler that sets the name and port. In ``further``, $1 is the last address."""
    here = [local, str(port)]
    return {
        "handler": "map",
        "source": "{http.reverse_proxy.upstream.host}",
        "destinations": list(_ATTEMPT.values()),
        "mappings": [
            {"input": "", "outputs": here},
            {"input": NOBODY, "outputs": here},
            {"input_regexp": _MACHINE, "outputs": [further, str(PROXY_PORT)] if further else here},
        ],
        "defaults": [first, str(PROXY_PORT)] if first else here,
    }


def server(routes: Sequence[Json]) -> Json:
    """Return the server for other proxies. It logs nothing, because they count their requests."""
    is_stranger = {"not": [{"remote_ip": {"ranges": [str(MACHINE_ADDRESSES)]}}]}
    return {
        "listen": [f":{PROXY_PORT}"],
        "protocols": ["h1", "h2c"],
        "automatic_https": {"disable": True},
        "routes": [
            {"match": [is_stranger], "handle": [{"handler": "static_response", "abort": True}]},
            farewell(),
            *routes,
            {"handle": [{"handler": "static_response", "status_code": 503}]},
        ],
    }


def farewell() -> Json:
    """Return the route by which busy connections end between two requests before Caddy stops."""
    is_due = {"vars": {"{http.shutting_down}": ["true"]}, "header": {"Upgrade": None}}
    close = {"handler": "headers", "response": {"set": {"Connection": ["close"]}}}
    return {"match": [{**is_due, "not": [{"method": ["CONNECT"]}]}], "handle": [close]}


def unless_here(address: str) -> Json:
    """Return the route by which a machine finds out whether a domain still leads to itself."""
    return {
        "match": [{"path": [HEALTH_PATH], "query": {UNLESS: [address]}}],
        "handle": [{"handler": "static_response", "status_code": 421}],
    }
