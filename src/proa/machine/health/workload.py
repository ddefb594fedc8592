"""Put together the findings for the workload: units, containers, ports and announced services."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from proa.machine.containers import deploy, engines
from proa.machine.containers.engines import Exit
from proa.machine.health import containers, ports, units
from proa.machine.health.containers import Seen
from proa.machine.health.units import Survey
from proa.machine.system.assignments import assignments
from proa.machine.system.disk import listing
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import UNCONFINED, System
from proa.wire.findings import Cause, Condition, Finding, Role, State

_SERVICES = "/etc/proa/services"
_SAME_MOMENT = 5
"""A client ends within so many seconds after the container that it waits for."""


def observe(system: System, *, with_history: bool = False) -> Condition:
    """Return the findings for units, containers and ports.

    ``with_history`` adds the jobs whose last run has failed, even if that was before this boot.
    """
    boot = units.survey(system)
    found = {**units.observe(system, boot), **dict(_lxc(system))}
    if with_history:
        found |= units.failed_earlier(system, boot)
    seen: list[Seen] = []
    for engine in engines.available(system, boot.users):
        try:
            existing, removed = containers.survey(system, engine, boot.began)
        except (MachineError, ValueError, KeyError, TypeError) as error:
            name = engine.suffix.strip(" ()") or "Docker"
            role = Role.PERMANENT if engine.suffix else Role.SYSTEM
            found[name] = Finding(State.BROKEN, f"{name}: {error}", role)
            continue
        seen += existing
        found |= dict(filter(None, (containers.of_removed(engine, e, boot) for e in removed)))
        exits = [*removed, *filter(None, (container.last_exit for container in existing))]
        found |= _stopped_with_container(boot, exits, found)
    declared = dict(_declared(system, seen, found))
    others = [container for container in seen if container.part not in declared]
    found = {part: finding for part, finding in found.items() if part not in declared}
    found |= containers.findings(others, boot, system.now(), quiet=system.updated_quietly)
    owners = ports.Owners(
        [(container, declared.get(container.part, container.part)) for container in seen],
        boot.users,
        {unit.part for unit in boot.units if unit.is_of_release},
    )
    try:
        found |= ports.findings(ports.listeners(system), owners, found)
    except MachineError as error:
        found["ports"] = Finding(State.BROKEN, f"cannot list the ports: {error.message}")
    if boot.finished is None:
        slow = ", ".join(unit["Id"] for unit in boot.units if unit["SubState"].startswith("start"))
        problem = f"the boot waits for {slow}" if slow else "the boot has not finished"
        found["boot"] = Finding(State.UNHEALTHY, problem)
    return found


def longest_start(system: System, before: Condition) -> float:
    """Return how many seconds the slowest container may need to start, by its own settings."""
    running = (deploy.state(system, name).container for name in deploy.known(system))
    declared = (container.health_timeout for container in running if container)
    return max((0, *declared, *(finding.start_period for finding in before.values())))


def _stopped_with_container(boot: Survey, exits: Sequence[Exit], found: Condition) -> Condition:
    """Return the units that have ended because the owner has stopped their container."""
    return {
        unit.part: replace(found[unit.part], stopped_by_owner=True)
        for unit in boot.units
        if unit.part in found and unit["ActiveState"] in ("inactive", "failed", "deactivating")
        for ended in exits
        if ended.requested and str(ended.status) == unit["ExecMainStatus"]
        if abs(unit.time("ExecMainExit") - ended.time) < _SAME_MOMENT
    }


def _declared(
    system: System, seen: Sequence[Seen], found: dict[str, Finding]
) -> Iterator[tuple[str, str]]:
    """Add the health of each declared container to the finding for its unit; yield both parts."""
    by_part = {container.part: container for container in seen}
    for name, wanted in deploy.declared(system).items():
        container = deploy.state(system, name).container or wanted
        own, part = f"container {container.name}", units.part_of(container.unit, None)
        if part not in found:
            continue
        # Proa writes the unit, so only the declaration shows what the owner has changed.
        definition = containers.digest(container.image, container.ports, container.command)
        finding = replace(found[part], label=own, definition=definition)
        if finding.state is State.RUNNING:
            health = (by_part[own].health, by_part[own].output) if own in by_part else None
            if container.has_init:
                health = deploy.check(system, container)
            finding = containers.checked(finding, *(health or ("starting", "")))
        found[part] = finding
        yield own, part


def _lxc(system: System) -> Iterator[tuple[str, Finding]]:
    """Yield the running containers of LXC."""
    for group in system.path("/sys/fs/cgroup").glob("lxc.payload.*"):
        name = group.name.removeprefix("lxc.payload.")
        config = ""
        with contextlib.suppress(PermissionError):  # it belongs to the container's user
            config = system.text(f"/var/lib/lxc/{name}/config")
        role = Role.PERMANENT if re.search(r"(?m)^lxc.start.auto *= *1", config) else Role.TEMPORARY
        yield f"LXC container {name}", Finding(State.RUNNING, role=role)


def announced(system: System) -> Condition:
    """Run the checks of the services in ``proa.services``."""
    found = {}
    shell = [*UNCONFINED, "--expand-environment=no", "--property=RuntimeMaxSec=10", "--"]
    for path in listing(system.path(_SERVICES)):
        values = assignments(system.text(f"{_SERVICES}/{path.name}"))
        unit, check, cause = values.get("UNIT"), values.get("CHECK"), Cause.NONE
        if unit and system.run(["systemctl", "is-active", "--", unit], 60).code != 0:
            cause = Cause.STOPPED
        elif check and system.run([*shell, "/bin/sh", "-c", check], 30).code != 0:
            cause = Cause.CHECK
        state = State.HEALTHY if cause is Cause.NONE else State.BROKEN
        parent = units.part_of(unit if "." in unit else f"{unit}.service", None) if unit else ""
        found[f"service {path.name}"] = Finding(
            state, role=Role.PERMANENT, cause=cause, parent=parent
        )
    return found
