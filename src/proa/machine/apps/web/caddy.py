"""Write Caddy's configuration for the domains of all applications. No disk, network or clock.

A deployment does not change it, because a reload can lose requests. Caddy finds each service under
a name in its own ``/etc/hosts``. While that name has the address :data:`CLOSED`, requests wait.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from proa.machine.apps.store import Route
from proa.machine.apps.web import forwarding, relay
from proa.wire import proxy_ranges
from proa.wire.app_settings import HEALTH_PATH, is_local

CLOSED = "224.0.0.1"
"""A multicast address, so that a connection fails at once and never leaves the machine."""
REFRESH_SECONDS = 0.1
"""How long Caddy may still use an address after it has changed."""
WAIT_SECONDS = 120
"""How long a request waits for its service."""
FAREWELL_SECONDS = 1
"""For how long a Caddy with peers asks its clients to close their connections before it stops."""
STREAM_PROBES = "8h"
"""The interval of TCP's keep-alive probes by which a switch recognises an endless response."""
CHECK_HEADER = "Proa-Check"
"""With this header, the machine's own request counts as HTTPS. Without TLS, it must say "https"."""
DEFAULT_AUTHORITY = "https://acme-v02.api.letsencrypt.org/directory"
TEST_AUTHORITY = "https://acme-staging-v02.api.letsencrypt.org/directory"
"""After a failure, Caddy first tries this one, which has higher limits."""
CERTIFICATE_LOG = "/data/.certificates.log"
"""Has a line of JSON for each error of an authority."""
REQUEST_LOGS = "/data/.requests"
"""A directory in memory, with a line for each request of a visitor (``upkeep.figures``)."""

Json = dict[str, Any]

_BUFFER = 128 << 10
_DEFAULT_NAME = "default.proa.internal"
"""Its certificate is for load balancers that connect without naming a server."""


class _Side(Enum):
    """Whose requests a route gets."""

    ALONE = auto()  # those of visitors, on a machine without peers
    VISITORS = auto()
    PEERS = auto()


@dataclass(frozen=True)
class Site:
    """The domains of one application."""

    app: str
    routes: Sequence[Route]
    authority: str
    """The URL of an ACME directory."""
    thumbprint: str
    """Of the application's ACME account, which all its machines share (RFC 7638)."""
    trusted_proxies: Sequence[str] = ()
    waiting: Collection[str] = ()
    """The names for which Caddy must not request a certificate yet."""


def upstream_name(app: str, route: Route) -> str:
    """Return the name under which Caddy finds the service of a route."""
    digest = hashlib.sha256(f"{app} {route.service} {route.port}".encode()).hexdigest()
    return f"{digest[:16]}.proa.invalid"


def configuration(sites: Sequence[Site], machine: str = "") -> Json:
    """Return the whole configuration. ``machine`` is the private address of one that has peers."""
    side = _Side.VISITORS if machine else _Side.ALONE
    secure = [route for site in sites for route in _routes(site, side, has_tls=True)]
    plain = [route for site in sites for route in _routes(site, side, has_tls=False)]
    first = [relay.farewell(), relay.unless_here(machine)] if machine else []
    waiting = sorted(name for site in sites for name in site.waiting)
    servers = {
        # HTTP/3 would lose its connections whenever a new version of Caddy starts.
        "http": {**_server(80, [*first, *secure, *plain]), "protocols": ["h1", "h2c"]},
        "https": {
            **_server(443, [*first, *secure]),
            "protocols": ["h1", "h2"],
            "automatic_https": {"disable_redirects": True, "skip_certificates": waiting},
            "tls_connection_policies": [{"default_sni": _DEFAULT_NAME}],
        },
    }
    http = {"servers": servers, "grace_period": f"{WAIT_SECONDS}s"}
    if machine:
        relayed = [r for site in sites for r in _services(site.app, site.routes, _Side.PEERS)]
        servers[relay.SERVER] = relay.server(relayed)
        http["shutdown_delay"] = f"{FAREWELL_SECONDS}s"
    default = {"subjects": [_DEFAULT_NAME], "issuers": [{"module": "internal"}]}
    errors = {
        "include": ["tls.obtain", "tls.renew"],
        "level": "ERROR",
        "encoder": {"format": "json"},
        "writer": {"output": "file", "filename": CERTIFICATE_LOG, "roll_size_mb": 1},
    }
    automation = {
        "policies": [*(policy for site in sites for policy in _policies(site)), default],
        "renew_interval": "1m",  # a private authority may issue certificates for minutes
    }
    return {
        # Two versions of Caddy run at once while one replaces the other.
        "admin": {"listen": "unix/{env.ADMIN_SOCKET}", "config": {"persist": False}},
        "storage": {"module": "file_system", "root": "/data/.caddy"},
        "logging": {"logs": {"certificates": errors, **_REQUEST_LOGS}},
        "apps": {
            "http": http,
            # Caddy's cleaning can delete a certificate that it is issuing or renewing.
            "tls": {
                "automation": automation,
                "certificates": {"automate": [_DEFAULT_NAME]},
                "disable_storage_clean": True,
            },
            "pki": {"certificate_authorities": {"local": {"install_trust": False}}},
        },
    }


_REDIRECT = {
    "handler": "static_response",
    "status_code": 308,
    "headers": {"Location": ["https://{http.request.host}{http.request.uri}"]},
}
_ACCESS = "http.log.access"
_PRIVATE_FIELDS = ("request", "resp_headers", "user_id", "bytes_read", "size")
_REQUEST_LOGS = {
    "default": {"exclude": [_ACCESS]},
    "requests": {
        "include": [f"{_ACCESS}.app"],
        "encoder": {
            "format": "filter",
            "wrap": {"format": "json", "time_key": "", "level_key": "", "message_key": ""},
            "fields": {name: {"filter": "delete"} for name in _PRIVATE_FIELDS},
        },
        # Enough for 7,000 requests a second. Each minute, the full files are read and deleted.
        "writer": {
            "output": "file",
            "filename": f"{REQUEST_LOGS}/requests.log",
            "roll_size_mb": 1,
            "roll_keep": 31,
            "roll_gzip": False,
        },
    },
}
# The machine's own checks. A tunnel on the machine names its visitor.
_NOT_A_VISITOR = {
    "match": [
        {"remote_ip": {"ranges": proxy_ranges.LOOPBACK}, "header": {"X-Forwarded-For": None}}
    ],
    "handle": [{"handler": "vars", "log_skip": True}],
}
_IS_CHECK = {"vars": {"log_skip": ["true"]}}
_NOT_FOUND = {"handle": [{"handler": "static_response", "status_code": 404}]}


def _server(port: int, routes: list[Json]) -> Json:
    all_routes = [_NOT_A_VISITOR, *routes, _health({}, "ok"), _NOT_FOUND]
    return {"listen": [f":{port}"], "routes": all_routes, "logs": {}}


def _health(match: Json, text: str) -> Json:
    headers = {"Cache-Control": ["no-store"], "Content-Type": ["text/plain"]}
    answer = {"handler": "static_response", "headers": headers, "body": f"{text}\n"}
    return _route({**match, "path": [HEALTH_PATH]}, answer)


def _routes(site: Site, side: _Side, *, has_tls: bool) -> list[Json]:
    """Return Caddy's routes for an application's domains with HTTPS, or for those without."""
    own = [route for route in site.routes if route.has_tls == has_tls]
    if not own:
        return []
    hosts = {"host": sorted({route.domain for route in own})}
    # Without HTTPS, a load balancer in the private network has usually ended TLS.
    trusted = site.trusted_proxies or (() if has_tls else (proxy_ranges.PRIVATE,))
    routes = [
        {"match": [hosts], "handle": [forwarding.identify(trusted)]},
        # By this answer, `proa deploy` recognises the application behind another proxy.
        _health(hosts, f"ok {site.thumbprint} {forwarding.ADDRESS}"),
    ]
    header = {CHECK_HEADER: [] if has_tls else ["https"]}
    is_check = {"header": header, "remote_ip": {"ranges": proxy_ranges.LOOPBACK}}
    routes.append({"match": [{**hosts, **is_check}], "handle": [forwarding.scheme("https")]})
    if has_tls:
        routes += [
            _challenge(hosts, site.thumbprint),
            _route({**hosts, **forwarding.IS_INSECURE}, _REDIRECT),
        ]
    return [*routes, *_services(site.app, own, side)]


def _services(app: str, served: Sequence[Route], side: _Side) -> list[Json]:
    routes = []
    for route in sorted(served, key=lambda route: -len(route.path)):
        match: Json = {"host": [route.domain]}
        if route.path:  # the simpler matcher `path` would ignore the case
            match["path_regexp"] = {"pattern": f"^{re.escape(route.path)}(/|$)"}
        routes.append(_route(match, _proxy(app, route, side)))
    return routes


def _route(match: Json, handler: Json) -> Json:
    return {"match": [match], "handle": [handler], "terminal": True}


def _proxy(app: str, route: Route, side: _Side) -> Json:
    is_stream = [
        {"header": {"Upgrade": []}},
        {"header": {"Accept": ["text/event-stream"]}},
        {"method": ["CONNECT"]},
    ]
    streams = {"match": is_stream, "handle": [_reverse_proxy(app, route, side, STREAM_PROBES)]}
    # Go closes a request's body when the answer begins. If it has not seen the end of the body by
    # then, it also closes the connection to the service, which cuts off the answer.
    requests = {**_reverse_proxy(app, route, side, "30s"), "request_buffers": _BUFFER}
    # Not gRPC-Web, which works with HTTP/1.1.
    is_grpc = {"header_regexp": {"Content-Type": {"pattern": "^application/grpc($|[+;])"}}}
    grpc = _reverse_proxy(app, route, side, "30s", versions=["h2c"])
    # Streams do not count, because their duration is no response time.
    count = {"handler": "vars", "access_logger_names": [f"app.{app}"]}
    calls = {"match": [is_grpc], "handle": [count, grpc]}
    routes: list[Json] = [calls, streams, {"handle": [count, requests]}]
    if side is _Side.VISITORS:
        routes[:0] = relay.for_visitors(upstream_name(app, route), route.port, _IS_CHECK)
    elif side is _Side.PEERS:
        routes[:0] = relay.for_peers(upstream_name(app, route), route.port)
    return {"handler": "subroute", "routes": routes}


def _reverse_proxy(app: str, route: Route, side: _Side, probes: str, **transport: object) -> Json:
    upstreams: Json = {
        "source": "a",
        "name": upstream_name(app, route),
        "port": str(route.port),
        "refresh": f"{REFRESH_SECONDS}s",
        "versions": {"ipv4": True, "ipv6": False},
    }
    choice: Json = {"dynamic_upstreams": upstreams}
    interval = "100ms"
    if side is not _Side.ALONE:
        choice, interval = relay.upstreams(upstreams), "50ms"
        transport["dial_timeout"] = "500ms"  # a missing container or machine sends no reset
    return {
        "handler": "reverse_proxy",
        **choice,
        "load_balancing": {
            "try_duration": f"{WAIT_SECONDS}s",
            "try_interval": interval,
            # Only requests that were not sent are repeated: one that crashes a service must end.
            "retry_match": [{"method": ["NONE"]}],
        },
        # Idle connections end soon, so the remaining ones show which requests are in progress.
        "transport": {
            "protocol": "http",
            "keep_alive": {"idle_timeout": "200ms", "probe_interval": probes},
            **transport,
        },
        "headers": {"request": {"set": forwarding.HEADERS}},
        "stream_close_delay": "24h",  # otherwise, a new domain would close all WebSockets
    }


def _challenge(host: Json, thumbprint: str) -> Json:
    """Answer the challenges that another machine with the same name has asked for."""
    path = {"name": "token", "pattern": r"^/\.well-known/acme-challenge/([\w-]+)$"}
    answer = {
        "handler": "static_response",
        "headers": {"Content-Type": ["text/plain"]},
        "body": f"{{http.regexp.token.1}}.{thumbprint}",
    }
    return _route({**host, "path_regexp": path}, answer)


def _policies(site: Site) -> list[Json]:
    names = sorted({route.domain for route in site.routes if route.has_tls})
    is_public = site.authority == DEFAULT_AUTHORITY
    local = [name for name in names if is_local(name) and is_public]
    acme = {
        "module": "acme",
        "ca": site.authority,
        # Only the challenge on port 80 can be answered by every machine.
        "challenges": {"tls-alpn": {"disabled": True}},
    }
    groups = ((local, {"module": "internal"}), ([n for n in names if n not in local], acme))
    storage = {"module": "file_system", "root": f"/data/{site.app}"}
    return [
        {"subjects": subjects, "issuers": [issuer], "storage": storage}
        for subjects, issuer in groups
        if subjects
    ]
