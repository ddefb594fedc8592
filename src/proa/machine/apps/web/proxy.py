"""Run Caddy for the applications that have a domain, and route to their services.

It runs in a container on the host's network, so it keeps answering during a quiet update.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial

from proa import reserve
from proa.machine.apps import engine, ports, store, web
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App, Model, Revision, Route
from proa.machine.apps.web import (
    acme,
    caddy,
    certificate_gate,
    destinations,
    handover,
    hosts,
    moved,
    proxy_image,
    relay,
)
from proa.machine.fleet import store as map_store
from proa.machine.system import disk, docker, figure_log, memory
from proa.machine.system.machine import System
from proa.wire.app_settings import is_local
from proa.wire.fleet_map import PROXY_PORT

DIRECTORY = web.DIRECTORY
CONTAINER = "proa-proxy"
LACKS_CERTIFICATE = "/run/proa/lacks-certificate"
"""While it exists, proa-certificates.service looks at DNS every minute."""

_NEXT = "proa-proxy-next"
_CONFIGURATION = f"{DIRECTORY}/config/caddy.json"
_AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"
_STREAM = re.compile(r"timer:\(keepalive,[0-9]+min")
"""How `ss` shows a connection with :data:`caddy.STREAM_PROBES`."""
_START_SECONDS = 120
_HOLD_SECONDS = 30
_STOP_SECONDS = 30
"""How long the requests of a replaced Caddy may take."""


def sync(
    system: System, *, preferred: tuple[App, Revision] | None = None, reload: bool = False
) -> None:
    """Serve the domains of all applications with this release's Caddy, or stop if there are none.

    During a trial, the domains of both revisions are served, and the ``preferred`` one decides
    where they lead. With ``reload``, Caddy tries at once to get the certificates that it lacks.
    """
    sites = _sites(system, preferred)
    if not sites:
        stop(system)
        return
    configuration = _write_files(system, sites)
    image = proxy_image.ensure(system)
    running = _inspect(system, CONTAINER)
    is_current = running is not None and running["Config"]["Image"] == image
    loaded = _wait_for_start(system, CONTAINER, image) if is_current else None
    if loaded is None:
        _replace(system, image)
    elif reload or loaded != configuration:
        _load(system, image, configuration)
    lacking = (_without_certificate(App(system, site.app), site.routes) for site in sites)
    if any(lacking):
        system.path(LACKS_CERTIFICATE).touch()
    if any(site.waiting for site in sites):
        system.run(["systemctl", "start", "--no-block", "proa-certificates.service"], 60)


def stop(system: System) -> None:
    """Free ports 80 and 443."""
    if system.path(_CONFIGURATION).exists():
        docker.run(system, "rm", "--force", CONTAINER, _NEXT)
        system.files.remove(system.path(_CONFIGURATION))


def is_outdated(system: System) -> bool:
    """Return whether :func:`sync` would change the configuration."""
    sites = _sites(system, None)
    return system.text(_CONFIGURATION) != (_text(system, sites) if sites else "")


def knows_peers(system: System) -> bool:
    """Return whether the proxy is configured for a fleet."""
    return f'"{relay.SERVER}": {{' in system.text(_CONFIGURATION)


def all_ports(system: System) -> tuple[int, ...]:
    """Return the ports on which the proxy listens, or none if it has nothing to serve."""
    if knows_peers(system):
        return (*ports.WEB_PORTS, PROXY_PORT)
    return tuple(ports.WEB_PORTS) if system.path(_CONFIGURATION).exists() else ()


def certificates(app: App, domain: str) -> str:
    """Return a pattern for the paths of a domain's certificates."""
    return f"{DIRECTORY}/data/{app.name}/certificates/*/{domain}/{domain}.crt"


def has_certificate(app: App, domain: str) -> bool:
    return any(app.system.root.glob(certificates(app, domain).removeprefix("/")))


def _without_certificate(app: App, served: Iterable[Route]) -> set[str]:
    """Return the names that still need a certificate from an ACME authority."""
    names = {route.domain for route in served if route.has_tls and not is_local(route.domain)}
    return {name for name in names if not has_certificate(app, name)}


def _sites(system: System, preferred: tuple[App, Revision] | None) -> list[caddy.Site]:
    """A domain that an application has left behind is free for those that run here."""
    served = [(app, destinations.revisions(app)) for app in store.all_apps(system)]
    taken: set[str] = set()
    sites = []
    for app, revisions in sorted(served, key=lambda pair: moved.forwarded(pair[0]) is not None):
        if preferred is not None and preferred[0] == app:
            revisions.append(preferred[1])
        if site := _site(app, revisions, taken if moved.forwarded(app) else ()):
            sites.append(site)
            taken.update(route.domain for route in site.routes)
    return sorted(sites, key=lambda site: site.app)


def _site(app: App, revisions: Sequence[Revision], taken: Collection[str]) -> caddy.Site | None:
    by_domain = {
        route.domain: [other for other in revision.routes if other.domain == route.domain]
        for revision in revisions
        for route in revision.routes
        if route.domain not in taken
    }
    if not by_domain:
        return None
    served = [route for domain in sorted(by_domain) for route in by_domain[domain]]
    entries = certificate_gate.read(app).names
    allowed = {name for name, entry in entries.items() if entry.is_open}
    return caddy.Site(
        app=app.name,
        routes=served,
        waiting=_without_certificate(app, served) - allowed,
        authority=_authority(revisions[-1]),
        thumbprint=acme.thumbprint(acme.account_key(app)),
        trusted_proxies=revisions[-1].settings.trusted_proxies,
    )


def _authority(revision: Revision) -> str:
    return revision.settings.acme_directory or caddy.DEFAULT_AUTHORITY


def _write_files(system: System, sites: Sequence[caddy.Site]) -> caddy.Json:
    """Write what Caddy reads, and return its configuration."""
    directory = system.path(DIRECTORY)
    directory.mkdir(mode=0o700, exist_ok=True)
    for name in ("config", "data"):
        (directory / name).mkdir(exist_ok=True)
    for site in sites:
        acme.install(App(system, site.app), directory / "data" / site.app, site.authority)
    # The owner may have added an authority. A volume from /etc would not survive a quiet update.
    authorities = system.path(_AUTHORITIES).read_bytes()
    if disk.read(directory / "config/authorities.crt") != authorities:
        system.files.replace(directory / "config/authorities.crt", authorities)
    for site in sites:
        hosts.change(system, partial(destinations.entries, App(system, site.app), site.routes))
    text = _text(system, sites)
    if system.text(_CONFIGURATION) != text:
        system.files.replace(system.path(_CONFIGURATION), text)
    loaded: caddy.Json = json.loads(text)  # with lists for tuples, as Caddy returns it
    return loaded


def _text(system: System, sites: Sequence[caddy.Site]) -> str:
    known, name = map_store.read(system), map_store.own_name(system)
    has_peers = name in known.machines and known.others(name)
    machine = known.machines[name].address if has_peers else ""
    return json.dumps(caddy.configuration(sites, machine), indent=1)


# --- Where requests go --------------------------------------------------------------------------


def point(app: App, addresses: Mapping[Route, str]) -> None:
    """Send new requests to these addresses. With :data:`caddy.CLOSED`, they wait."""
    named = {caddy.upstream_name(app.name, route): address for route, address in addresses.items()}
    if hosts.change(app.system, lambda old: destinations.entries(app, addresses, {**old, **named})):
        app.system.sleep(caddy.REFRESH_SECONDS)


def addresses(app: App, known_routes: Iterable[Route]) -> dict[Route, str]:
    """Return where the requests of these routes go now."""
    known = hosts.read(app.system)
    return {
        route: known.get(caddy.upstream_name(app.name, route), caddy.CLOSED)
        for route in known_routes
    }


def all_addresses(system: System) -> set[str]:
    """Return the addresses to which the requests of any application may go."""
    return set(hosts.read(system).values())


def drain(system: System, targets: Sequence[tuple[str, int]], seconds: float) -> None:
    """Wait until the requests to these addresses and ports have been answered.

    WebSockets and event streams do not count, because they never end.
    """
    condition = " or ".join(f"dst {address}:{port}" for address, port in targets)
    deadline = system.monotonic() + seconds
    while targets and system.monotonic() < deadline:
        output = system.output("ss", "-Htno", "state", "established", f"( {condition} )")
        if all(_STREAM.search(line) for line in output.splitlines()):
            return
        system.sleep(0.05)


# --- The container ------------------------------------------------------------------------------


def _inspect(system: System, name: str) -> Model | None:
    container: Model | None = engine.inspect(system, f"containers/{name}/json")
    return container


def _runs(container: Model | None) -> bool:
    return container is not None and container["State"]["Status"] == "running"


def _socket(image: str) -> str:
    """Return the socket of Caddy's API, below :data:`DIRECTORY`."""
    return f"/data/.admin-{image.rpartition(':')[2]}.sock"


def _ask_caddy(
    system: System, image: str, target: str, body: bytes | None = None
) -> tuple[int, bytes]:
    return system.request(system.path(DIRECTORY + _socket(image)), target, body, 300)


def _wait_for_start(system: System, name: str, image: str) -> caddy.Json | None:
    """Return the configuration with which a container's Caddy runs, or None if it does not."""
    deadline = system.monotonic() + _START_SECONDS
    while _runs(_inspect(system, name)) and system.monotonic() < deadline:
        with contextlib.suppress(OSError, ValueError):  # it does not listen yet, or has ended
            status, body = _ask_caddy(system, image, "/config/")
            if status == 200 and (configuration := json.loads(body)):
                return dict(configuration)
        system.sleep(0.05)
    return None


def _load(system: System, image: str, configuration: caddy.Json) -> None:
    # A reload fails the requests that wait, so a move goes first.
    deadline = system.monotonic() + _HOLD_SECONDS
    while any(map(destinations.is_held, store.all_apps(system))) and system.monotonic() < deadline:
        system.sleep(0.2)
    body = json.dumps(configuration).encode()
    with handover.queued(system, all_ports(system)):
        status, answer = _ask_caddy(system, image, "/load", body)
    if status != 200:
        output = answer.decode(errors="replace")
        raise AppError("the proxy rejects its configuration", output=output)


def _check_ports(system: System) -> None:
    """Another program that shares its port like Caddy would get half of the requests."""
    for port in all_ports(system):
        try:
            socket.create_server(("", port)).close()
        except OSError:
            hint = "`sudo ss -ltnp` on the machine shows which; stop it, or deploy with --no-domain"
            message = f"the proxy needs port {port}, which another program uses"
            raise AppError(message, hint=hint) from None


def _replace(system: System, image: str) -> None:
    """Start Caddy beside the one that runs, if any. Both can listen on the same ports."""
    docker.run(system, "rm", "--force", _NEXT)
    if _runs(_inspect(system, CONTAINER)):
        handover.prefer_current(system, all_ports(system))
    else:
        _check_ports(system)
    with reserve.borrowed(reserve.LARGE):  # Caddy creates its socket on the disk
        docker.output(system, "run", "--detach", f"--name={_NEXT}", *_options(system, image))
        has_started = _wait_for_start(system, _NEXT, image) is not None
    if not has_started:
        output = docker.run(system, "logs", "--tail=1", _NEXT, seconds=60).output
        docker.run(system, "rm", "--force", _NEXT)
        raise AppError("the proxy does not start", output=output)
    if (old := _inspect(system, CONTAINER)) is not None:
        if _runs(old):
            with handover.queued(system, all_ports(system)):
                docker.output(system, "kill", "--signal=TERM", CONTAINER)
        docker.output(system, "stop", f"--time={_STOP_SECONDS}", CONTAINER)
        docker.output(system, "rm", CONTAINER)
        if old["Config"]["Image"] != image:
            docker.run(system, "image", "rm", old["Config"]["Image"])
    docker.output(system, "rename", _NEXT, CONTAINER)


def _options(system: System, image: str) -> list[str]:
    # For the certificate authority. Requests to the services never use a proxy.
    proxy_variables = [name for name in os.environ if name.lower() in ("https_proxy", "no_proxy")]
    return [
        *("--restart=always", "--network=host", "--read-only", "--pull=never"),
        *("--cap-drop=ALL", "--cap-add=NET_BIND_SERVICE", "--security-opt=no-new-privileges"),
        # A machine that is a container may lack the right.
        *([] if memory.is_shared(system) else [f"--oom-score-adj={memory.PROXY_PRIORITY}"]),
        f"--volume={DIRECTORY}/config:/config:ro",
        f"--volume={DIRECTORY}/data:/data",
        f"--volume={figure_log.REQUESTS}:{caddy.REQUEST_LOGS}",
        f"--volume={hosts.PATH}:/etc/hosts:ro",
        f"--env=ADMIN_SOCKET={_socket(image)}",
        "--env=HOME=/data/.caddy",
        "--env=SSL_CERT_FILE=/config/authorities.crt",
        # Go's own resolver reads /etc/hosts only every five seconds. A handover needs plain TCP.
        "--env=GODEBUG=netdns=cgo,multipathtcp=0",
        *(f"--env={name}" for name in proxy_variables),
        *(image, "run", "--config", "/config/caddy.json"),
    ]
