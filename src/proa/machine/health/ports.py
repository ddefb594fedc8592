"""Find out on which ports the units and containers listen."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence

from proa.machine.health import checks, sockets, units
from proa.machine.health.containers import ObservedContainer
from proa.machine.health.sockets import Listener
from proa.machine.system import lingering
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.lingering import User
from proa.machine.system.machine import System
from proa.wire.findings import Condition, Finding, Role, State
from proa.wire.fleet_map import PROXY_PORT
from proa.wire.record import dataclass

_FIRST_HIGH = 10000
"""Programs that choose a port at random take one of these."""
_OF_ROLE = {
    ("container proa-proxy", f"{PROXY_PORT}/tcp"),  # not in a fleet of one, or in release 0.3.0
    ("unit proa-cluster.service", "2379/tcp"),  # until the machine becomes a member of etcd
}
"""These ports close when other machines come or go, while their programs keep running."""
_SESSION = re.compile(r"/session-[^/]*\.scope")
_USER_UNIT = re.compile(r"/user@(\d+)\.service/(?:[^/]+\.slice/)*([^/]+\.service)")
_UNIT = re.compile(r"(?:/[^/]+\.slice)+/([^/]+\.service)")
_LXC = re.compile(r"/lxc\.payload\.([^/]+)")


@dataclass(frozen=True)
class Owners:
    """What may own a port. ``containers`` has the part of each container."""

    containers: Sequence[tuple[ObservedContainer, str]]
    users: Sequence[User]
    of_release: Collection[str]

    def of(self, listener: Listener) -> str:
        """Return the part that a port belongs to, or ""."""
        group = listener.group
        by_id = {seen.inspected["Id"]: part for seen, part in self.containers}
        if listener.on_host:
            for seen, part in self.containers:
                if listener.port in _published(seen):
                    return part
        if container := sockets.CONTAINER.search(group):
            return by_id.get(container[1], "")
        if _SESSION.search(group):
            return ""
        if match := _USER_UNIT.search(group):
            users = [user for user in self.users if user.uid == int(match[1])]
            return units.part_of(match[2], users[0]) if users else ""
        if match := _UNIT.match(group):
            # Docker opens ports for its containers.
            return "" if match[1] == "docker.service" else units.part_of(match[1], None)
        return f"LXC container {match[1]}" if (match := _LXC.match(group)) else ""


def listeners(system: System) -> list[Listener]:
    """Return the listening ports, or raise :class:`MachineError`."""
    if not system.path(sockets.PROGRAM).exists():
        return []
    result = system.run(lingering.unconfined([sockets.PROGRAM]), 120)
    last = checks.last_line(result)
    if result.code != 0:
        raise MachineError(Code.UNEXPECTED, last)
    return [Listener(*row) for row in json.loads(last)]


def findings(
    all_listeners: Sequence[Listener], owners: Owners, others: Condition
) -> dict[str, Finding]:
    """Return the findings for ports. ``others`` has those for units and containers."""
    ports: dict[str, Finding] = {}
    for listener in all_listeners:
        parent = owners.of(listener)
        if parent in others and others[parent].is_up:
            part, finding = _owned(listener, parent, others[parent], parent in owners.of_release)
            if part not in ports or ports[part].role is Role.TEMPORARY:
                ports[part] = finding
        if listener.on_host:  # it may be the port that another program had before
            ports.setdefault(f"port {listener.port}", Finding(State.RUNNING, role=Role.TEMPORARY))
    return ports


def _owned(
    listener: Listener, parent: str, owner: Finding, is_of_release: bool
) -> tuple[str, Finding]:
    is_steady = listener.steady and (parent, listener.port) not in _OF_ROLE
    role = Role.PERMANENT if is_steady else Role.TEMPORARY
    name = owner.label or parent
    if is_of_release:  # a release may change the ports of its own services
        label = f"any port of {name}"
        return f"port of {parent}", Finding(State.RUNNING, role=role, label=label, parent=parent)
    number, _, protocol = listener.port.partition("/")
    side = "of" if listener.on_host else "in"
    keys = [listener.port, *([f"high/{protocol}"] if int(number) >= _FIRST_HIGH else [])]
    aliases = (
        f"{key} {side} {alias}" for key in keys for alias in (parent, *owner.aliases) if alias
    )
    part = f"port {listener.port}" if listener.on_host else f"port {listener.port} in {parent}"
    label = f"port {listener.port} {side} {name}"
    return part, Finding(State.RUNNING, role=role, label=label, parent=parent, aliases=(*aliases,))


def _published(container: ObservedContainer) -> set[str]:
    ports: Mapping[str, Sequence[Mapping[str, str]] | None]
    ports = container.inspected["NetworkSettings"].get("Ports") or {}
    return {
        f"{binding['HostPort']}/{inner.partition('/')[2]}"
        for inner, bindings in ports.items()
        for binding in bindings or ()
        if container.inspected["State"]["Running"]
    }
