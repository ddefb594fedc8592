"""Connect applications with the ports that others share with them.

``share_routes`` decides, ``share_rules`` writes that for nftables, and this module acts. The kernel
then needs no program of Proa. All inputs are on the disk, so the rules can precede Docker.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace

from proa.machine.apps import compose, containers, copies, engine, network
from proa.machine.apps.store import App, Model
from proa.machine.fleet import NETDEV, SHARES, exchange, share_routes, share_rules, store
from proa.machine.fleet.share_routes import Route
from proa.machine.system import disk, docker, file_locks, zone
from proa.machine.system.machine import System
from proa.wire import fleet_map, tasks
from proa.wire.fleet_map import SERVICE_ADDRESSES, SHARING_ADDRESSES, FleetMap

_RECORD = "sharing.json"
_RULES = "/run/proa/shares.nft"
_ORDER = "/run/proa/shares.iptables"
_CLUSTER_LISTENER = "/etc/systemd/resolved.conf.d/20-proa-cluster.conf"
_INTERFACE_NAME = re.compile(r"[\w.-]{1,15}", re.ASCII)
_ASK_SECONDS = 3
_DOCKER_SECONDS = 30
_CREATE_SECONDS = 3600


@dataclass(frozen=True, kw_only=True)
class _Record:
    """What the rules need to know about an application while Docker does not run."""

    bridges: tuple[str, ...] = ()
    containers: Mapping[str, str] = field(default_factory=dict)
    """The address behind each shared port."""
    is_held: bool = False


@dataclass(frozen=True, kw_only=True)
class _Loaded:
    """What the kernel has."""

    routes: tuple[Route, ...] = ()
    rules: str = ""


# --- For changes of an application ---------------------------------------------------------------


def follow(app: App) -> None:
    """Publish what runs of an application, and wait until the machines concerned admit it."""
    system = app.system
    before = store.read(system)
    copies.publish(system)
    own = store.own_name(system)
    entries = [known.apps.get(app.name, {}).get(own) for known in (before, store.read(system))]
    is_news = entries[0] != entries[1] and system.path(NETDEV).exists()
    if is_news:  # another machine may have begun to share a port with it
        exchange.fetch(system, _ASK_SECONDS)
    apply(system)
    if is_news:
        maps = (before, store.read(system))
        exchange.announce(
            system, {m for known in maps for m in share_routes.partners(known, app.name)}
        )


def prepare_start(app: App, project: Model, names: Sequence[str], *options: str) -> None:
    """Create the networks of a client's services and admit them, before the services start."""
    if not any(app.name in route.clients for route in _loaded(app.system).routes):
        return
    keys = {key for name in names for key in project["services"][name].get("networks", ())}
    networks = (f"networks/{project['networks'][key]['name']}" for key in keys)
    if not all(engine.inspect(app.system, path) for path in networks):
        arguments = ("up", "--no-start", "--no-deps", "--no-build", *options, *names)
        compose.run(app, project, *arguments, seconds=_CREATE_SECONDS)  # the start reports errors
    apply(app.system)


def point(app: App, addresses: Mapping[int, str]) -> None:
    """Send new connections for each shared port to the container with this address."""
    by_port = {str(port): address for port, address in addresses.items() if address}
    if by_port or _read(app).containers:
        _change(app, containers=by_port, is_held=False)


def hold(app: App) -> None:
    """Let new connections to an application's shared ports wait, also after a reboot."""
    if _read(app).containers:
        _change(app, is_held=True)


def release(app: App) -> None:
    """Undo :func:`hold`."""
    if _read(app).is_held:
        _change(app, is_held=False)


def _change(app: App, **values: object) -> None:
    with _locked(app.system):
        _save(app, replace(_read(app), **values))  # type: ignore[arg-type]
    apply(app.system)


def _read(app: App) -> _Record:
    return tasks.decode(_Record, json.loads(disk.read(app.directory / _RECORD) or "{}"))


def _save(app: App, record: _Record) -> None:
    if record != _read(app):
        app.write(_RECORD, json.dumps(asdict(record)))


# --- Making the machine match the map ------------------------------------------------------------


def apply(system: System) -> None:
    """Load the rules and the names. Without shared ports, this runs no program."""
    with _locked(system):
        known = copies.current_map(system)
        routes = tuple(share_routes.plan(known, store.own_name(system)))
        before = _loaded(system)
        if routes or before.routes:
            _end_connections(system, before.routes, routes)
            _load(system, _Loaded(routes=routes, rules=_rules(system, known, routes)), before)
        _serve_names(system, known, routes, before.routes)


def repair(system: System) -> None:
    """Restore the rules if somebody has removed them, or if Docker has put its own first."""
    with _locked(system):
        if (loaded := _loaded(system)).routes:
            _load(system, loaded, loaded)


def _locked(system: System) -> contextlib.AbstractContextManager[object]:
    return file_locks.acquire(system.run_dir / "shares.lock")


def _loaded(system: System) -> _Loaded:
    return tasks.decode(_Loaded, json.loads(system.text(SHARES) or "{}"))


def _rules(system: System, known: FleetMap, routes: Sequence[Route]) -> str:
    if not routes:
        return share_rules.REMOVE
    own = store.own_name(system)
    names = {client for route in routes for client in route.clients}
    names |= {route.app for route in routes if own in route.machines}
    records = _with_bridges(system, names)
    host = share_rules.Host(
        name=own,
        addresses={
            n: fleet_map.sharing_address(peer.address) for n, peer in known.machines.items()
        },
        bridges={name: record.bridges for name, record in records.items()},
        containers={
            (name, int(port)): address
            for name, record in records.items()
            for port, address in record.containers.items()
            if not record.is_held
        },
    )
    return share_rules.render(routes, host)


def _with_bridges(system: System, names: Collection[str]) -> dict[str, _Record]:
    """Return the records of applications, with the bridges that they have now if Docker runs."""
    apps = [App(system, name) for name in names]
    records = {app.name: _read(app) for app in apps}
    if apps and docker.is_active(system):
        with contextlib.suppress(docker.NoAnswer):
            networks = docker.inspect(system, "networks", seconds=_DOCKER_SECONDS)
            for app in apps:
                bridges = tuple(sorted(_bridges(app, networks)))
                records[app.name] = replace(records[app.name], bridges=bridges)
                _save(app, records[app.name])
    return records


def _bridges(app: App, networks: Sequence[Model]) -> Iterator[str]:
    for entry in networks:
        project = (entry["Labels"] or {}).get("com.docker.compose.project")
        if entry["Driver"] == "bridge" and (
            project == app.name or entry["Name"] == network.name(app)
        ):
            chosen = (entry["Options"] or {}).get("com.docker.network.bridge.name")
            if _INTERFACE_NAME.fullmatch(name := chosen or f"br-{entry['Id'][:12]}"):
                yield name


def _load(system: System, wanted: _Loaded, before: _Loaded) -> None:
    if wanted.rules != before.rules or not _has_table(system):
        system.files.replace(system.path(_RULES), wanted.rules)
        system.output("nft", "--file", str(system.path(_RULES)))
    if not wanted.routes:
        for rule in _docker_exceptions("--delete"):
            system.run(rule, 60)
        system.files.remove(system.path(SHARES))
        return
    for check, insert in zip(*map(_docker_exceptions, ("--check", "--insert")), strict=True):
        if system.run(check, 60).code != 0:
            system.run(insert, 60)  # the chain exists from just before Docker's first start
    _put_exceptions_first(system)
    system.files.replace(system.path(SHARES), json.dumps(asdict(wanted)))


def _docker_exceptions(action: str) -> list[list[str]]:
    """Return commands for the rules that let shared connections pass between Docker's networks."""
    match = ("--match=conntrack", "--ctstate=DNAT", "--jump=ACCEPT")
    return [
        ["iptables", "--wait", action, "DOCKER-USER", *match, f"--ctorigdst={addresses}"]
        for addresses in (SERVICE_ADDRESSES, SHARING_ADDRESSES)
    ]


def _has_table(system: System) -> bool:
    return system.run(["nft", "list", "table", *share_rules.TABLE.split()], 60).code == 0


def _put_exceptions_first(system: System) -> None:
    """If containers outlive a restart, Docker 26 isolates its networks before DOCKER-USER."""
    rules = system.run(["iptables", "--wait", "--list-rules", "FORWARD"], 60).output
    if 0 <= rules.find("-j DOCKER-ISOLATION") < rules.find("-j DOCKER-USER"):
        moved = "*filter\n-D FORWARD -j DOCKER-USER\n-I FORWARD -j DOCKER-USER\nCOMMIT\n"
        system.files.replace(system.path(_ORDER), moved)
        system.output("iptables-restore", "--wait", "--noflush", str(system.path(_ORDER)))


def _end_connections(system: System, before: Sequence[Route], after: Sequence[Route]) -> None:
    """Abort the connections that nothing else would end.

    A machine that is alive ends its own, and may be passing new ones on.
    """
    now = {(route.app, route.port): route for route in after}
    changes = [
        (old, now.get((old.app, old.port), replace(old, machines=(), clients=())))
        for old in before
        if old.clients
    ]
    left = {name for old, new in changes for name in old.machines if name not in new.machines}
    left.discard(store.own_name(system))
    silent = exchange.fetch(system, _ASK_SECONDS, left).silent if left else frozenset()
    for old, new in changes:
        is_dead = bool(silent.intersection(old.machines).difference(new.machines))
        for client in old.clients:
            if (is_dead or client not in new.clients) and docker.is_active(system):
                _abort(App(system, client), f"{fleet_map.service_address(old.app)}:{old.port}")


def _abort(client: App, destination: str) -> None:
    for container in containers.find(client):
        if container.pid:
            kill = ("ss", "--kill", "--tcp", "state", "established", "dst", destination)
            client.system.run(["nsenter", f"--target={container.pid}", "--net", *kill], 60)


def _serve_names(
    system: System, known: FleetMap, routes: Sequence[Route], before: Sequence[Route]
) -> None:
    providers = share_routes.providers(known, store.own_name(system))
    addresses = {app: fleet_map.service_address(app) for app in providers}
    has_changed = addresses != zone.read(system)
    if has_changed:
        zone.write(system, addresses=addresses)
    is_in_cluster = system.path(_CLUSTER_LISTENER).exists()
    has_clients = any(route.clients for route in routes)
    if has_changed and (has_clients or is_in_cluster):
        zone.load(system)
    elif has_clients:
        system.output("systemctl", "start", zone.SERVER)
    elif any(route.clients for route in before) and not is_in_cluster:
        system.output("systemctl", "stop", zone.SERVER)
