"""Find out which services and containers run, and which of them are healthy."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any

from proa.machine.containers import deploy, docker
from proa.machine.health import checks
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import UNCONFINED, System
from proa.wire.health import Condition, Finding, Role, State

# After so many restarts, a program has to run for so many seconds before it counts as running.
_RESTARTS, _RECOVERED = 3, 60

_PROPERTIES = (
    "Id,Type,ActiveState,SubState,UnitFileState,WantedBy,RequiredBy,FragmentPath,NRestarts,Job,"
    "ExecStart,ExecMainStatus,Transient,ActiveEnterTimestampMonotonic,ExecMainExitTimestampMonotonic,"
    "RestartUSec"
)
# These start and end all the time, or run the health check.
_IGNORED = re.compile(r".*getty.*|user(-runtime-dir)?@.*|modprobe@.*|proa-(?!cluster|names).*")
_OF_SYSTEMD = re.compile(r"systemd-(?!nspawn@).*")
_ENGINE = re.compile(r"\b(docker|podman|systemd-nspawn|lxc-start)\b")
_SERVICES = "/etc/proa/services"

Unit = Mapping[str, str]
Inspected = Mapping[str, Any]


def observe(system: System) -> Condition:
    """Return the findings for units and containers."""
    units, booting = _units(system)
    declared = {
        running.unit: running
        for name, container in deploy.declared(system).items()
        for running in [deploy.state(system, name).container or container]
    }
    found = dict(_lxc(system))
    try:
        inspected = docker.inspected(system) if docker.is_active(system) else []
    except MachineError as error:
        inspected = []
        found["Docker"] = Finding(State.BROKEN, f"Docker: {error.message}", Role.PERMANENT)
    containers = {one["Name"].removeprefix("/"): one for one in inspected}
    for unit in units:
        part, container = f"unit {unit['Id']}", declared.get(unit["Id"])
        name = f"container {container.name}" if container else part
        finding = of_unit(name, unit, system.monotonic())
        inner = containers.pop(container.name, None) if container else None
        if finding and container and finding.state is State.RUNNING:
            health = deploy.check(system, container) if container.has_init else _health(inner)
            finding = _checked(name, finding, *health)
        if finding:
            found[part] = finding
    pid = system.path("/run/docker.pid")
    started = pid.stat().st_mtime if pid.exists() else 0
    for name, one in _by_lasting_name(containers, units, started).items():
        owners = [unit for unit in units if _starts(unit, one)]
        if any((f := found.get(f"unit {unit['Id']}")) and f.is_down for unit in owners):
            continue  # its unit has the problem
        if finding := of_container(f"container {name}", one, owners, system.now(), started):
            found[f"container {name}"] = finding
    if booting:
        slow = ", ".join(unit["Id"] for unit in units if unit["SubState"].startswith("start"))
        problem = f"the boot waits for {slow}" if slow else "the boot has not finished"
        found["boot"] = Finding(State.UNHEALTHY, problem, Role.PERMANENT)
    return found


def longest_start(system: System) -> int:
    """Return how many seconds the slowest declared container may need to start."""
    running = (deploy.state(system, name).container for name in deploy.known(system))
    return max((one.health_timeout for one in running if one), default=0)


# --- Units --------------------------------------------------------------------------------------


def _units(system: System) -> tuple[list[Unit], bool]:
    """Return the services that may belong to the workload, and whether the boot is unfinished."""
    command = ["systemctl", "list-units", "--all", "--plain", "--no-legend", "--full"]
    lines = system.run([*command, "*.service", "multi-user.target"], 60).output.splitlines()
    rows = [row for line in lines if len(row := line.split()) > 3 and row[1] == "loaded"]
    # Each unit that is shown takes time.
    names = [
        name
        for name, _, _, state, *_ in rows
        if name.endswith(".service") and name not in checks.SERVICES
        if not _IGNORED.fullmatch(name)
        if state.startswith("auto-restart") or not _OF_SYSTEMD.fullmatch(name)
    ]
    if not names:
        return [], False
    shown = system.run(["systemctl", "show", f"--property={_PROPERTIES}", "--", *names], 60).output
    units: list[Unit] = []
    for block in shown.split("\n\n"):
        unit = dict.fromkeys(_PROPERTIES.split(","), "")
        for key, _, value in (line.partition("=") for line in block.split("\n")):
            unit[key] = unit.get(key, "") + value  # each command has a line
        if unit["Id"] and unit["Transient"] != "yes":
            units.append(unit)
    return units, any(row[:3] == ["multi-user.target", "loaded", "inactive"] for row in rows)


def of_unit(name: str, unit: Unit, now: float) -> Finding | None:
    """Return the finding for a service, or None if it is no part of the workload."""
    state, role = unit["ActiveState"], Role.PERMANENT if _enabled(unit) else Role.TEMPORARY
    running = state in ("active", "reloading", "refreshing") and unit["SubState"] != "exited"
    age = now - int(unit["ActiveEnterTimestampMonotonic"] or 0) / 1e6 if running else None
    young = state in ("activating", "deactivating") or (age is not None and age < _RECOVERED)
    if re.search("min|h|d", unit["RestartUSec"]) and unit["ExecMainStatus"] == "0":
        # A job that repeats itself after a long pause.
        if unit["SubState"].startswith("auto-restart"):
            return Finding(State.FINISHED, "", role)
        young = False
    restarted = int(unit["NRestarts"] or 0) >= _RESTARTS
    if unit["SubState"].startswith("auto-restart") or (restarted and young):
        return Finding(State.BROKEN, f"{name} keeps restarting", Role.PERMANENT, age)
    if unit["FragmentPath"].startswith("/usr/") and not _ENGINE.search(unit["ExecStart"]):
        return None  # a release may add and remove services
    if running:
        return Finding(State.RUNNING, "", role, age)
    if state == "failed":
        return Finding(State.FAILED, f"{name} failed")
    if unit["Type"] == "oneshot":
        # A job counts only if it fails. `systemctl reset-failed` hides that, but keeps its status.
        hidden = state == "inactive" and int(unit["ExecMainStatus"] or 0)
        return Finding(State.STOPPED, f"{name} failed", Role.TEMPORARY) if hidden else None
    if state in ("activating", "deactivating") or (state == "inactive" and unit["Job"]):
        return Finding(State.STARTING, f"{name} is still starting", role)
    if int(unit["ExecMainExitTimestampMonotonic"] or 0):
        return Finding(State.FINISHED, "", role)
    return Finding(State.STOPPED, f"{name} does not run", role)


def _enabled(unit: Unit) -> bool:
    enabled = unit["UnitFileState"] in ("enabled", "enabled-runtime", "generated")
    return enabled and bool(unit["WantedBy"] or unit["RequiredBy"])


def _starts(unit: Unit, container: Inspected) -> bool:
    """Return whether the commands of a unit name a container, or its Compose file."""
    commands, files = unit["ExecStart"], _label(container, "compose.project.config_files")
    named = rf"(--name[ =]|docker start( -\S+)* ){re.escape(container['Name'][1:])} "
    found = re.search(named, commands) or (files and f" {files} " in commands)
    return bool(found) or _starts_unnamed(unit, container)


def _starts_unnamed(unit: Unit, container: Inspected) -> bool:
    """Return whether a unit runs the image of a container that Docker has chosen a name for."""
    commands, image = unit["ExecStart"], re.escape(container["Config"]["Image"])
    unnamed = "--name" not in commands and re.fullmatch(r"/[a-z]+_[a-z]+[0-9]?", container["Name"])
    return bool(unnamed and re.search(rf"docker run( \S+)* {image} ", commands))


# --- Containers ---------------------------------------------------------------------------------


def _by_lasting_name(
    containers: Mapping[str, Inspected], units: Sequence[Unit], docker_started: float
) -> dict[str, Inspected]:
    """Return one container for each unit or swarm service whose containers change their names."""
    found: dict[str, Inspected] = {}
    crashes: Counter[str] = Counter()
    # One that runs comes last, and replaces the others.
    for name, one in sorted(
        containers.items(), key=lambda c: (c[1]["State"]["Running"], _started(c[1]))
    ):
        if service := _label(one, "swarm.service.name"):
            crashes[service] += one["State"]["ExitCode"] != 0 and _started(one) > docker_started
            if one["State"]["Running"] or crashes[service] >= _RESTARTS:  # or it has moved
                found[f"of {service}"] = {**one, "RestartCount": crashes[service]}
        else:
            owners = (f"of {unit['Id']}" for unit in units if _starts_unnamed(unit, one))
            found[next(owners, name)] = one
    return found


def _label(container: Inspected, name: str) -> str:
    return str((container["Config"].get("Labels") or {}).get(f"com.docker.{name}", ""))


def _started(container: Inspected) -> float:
    return datetime.fromisoformat(container["State"]["StartedAt"]).timestamp()


def of_container(
    name: str, container: Inspected, owners: Sequence[Unit], now: float, docker_started: float
) -> Finding | None:
    """Return the finding for a container of Docker. ``owners`` are the units that start it."""
    state, policy = container["State"], container["HostConfig"]["RestartPolicy"]["Name"]
    # A unit that stays attached to its container has a finding itself.
    detached = any(_enabled(unit) and unit["SubState"] == "exited" for unit in owners)
    role = Role.PERMANENT if policy not in ("", "no") or detached else Role.TEMPORARY
    started = _started(container)
    age = abs(now - started) if state["Status"] == "running" else None
    restarted = container["RestartCount"] >= _RESTARTS
    if state["Status"] == "restarting" or (restarted and age is not None and age < _RECOVERED):
        return Finding(State.BROKEN, f"{name} keeps restarting", role, age)
    if age is not None:
        return _checked(name, Finding(State.RUNNING, "", role, age), *_health(container))
    if state["Error"]:
        return Finding(State.BROKEN, f"{name} does not start: {state['Error'][-200:]}", role)
    if state["Status"] != "exited" or policy in ("always", "unless-stopped"):
        return Finding(State.STOPPED, f"{name} does not run", role)
    if state["ExitCode"] == 0:
        return Finding(State.FINISHED, "", role)
    if role is Role.TEMPORARY and started < docker_started:
        return None  # a reboot has ended it
    return Finding(State.BROKEN, f"{name} exited with status {state['ExitCode']}", role)


def _health(container: Inspected | None) -> tuple[str, str]:
    """Return the result of a container's health check, and the last line of its output."""
    if container is None:
        return "starting", ""
    health = container["State"].get("Health") or {}
    log = health.get("Log") or [{"Output": ""}]
    return health.get("Status", ""), deploy.last_line(log[-1]["Output"])


def _checked(name: str, running: Finding, health: str, output: str) -> Finding:
    """Add the result of a health check to the finding for a running container."""
    if health in ("", "healthy"):
        return replace(running, state=State.HEALTHY) if health else running
    state = State.STARTING if health == "starting" else State.UNHEALTHY
    problem = f"{name} does not pass its health check" + (f": {output}" if output else "")
    return replace(running, state=state, problem=problem)


def _lxc(system: System) -> Iterator[tuple[str, Finding]]:
    """Yield the running containers of LXC."""
    for group in system.path("/sys/fs/cgroup").glob("lxc.payload.*"):
        name = group.name.removeprefix("lxc.payload.")
        config = ""
        with contextlib.suppress(PermissionError):  # it belongs to the container's user
            config = system.text(f"/var/lib/lxc/{name}/config")
        role = Role.PERMANENT if re.search(r"(?m)^lxc.start.auto *= *1", config) else Role.TEMPORARY
        yield f"LXC container {name}", Finding(State.RUNNING, "", role)


# --- Services that the cluster knows by name ----------------------------------------------------


def announced(system: System) -> Condition:
    """Run the checks of the services in ``proa.services``."""
    found = {}
    for path in sorted(system.path(_SERVICES).glob("*")):
        name, values = f"service {path.name}", assignments(system.text(f"{_SERVICES}/{path.name}"))
        unit, check, problem = values.get("UNIT"), values.get("CHECK"), ""
        shell = [*UNCONFINED, "--expand-environment=no", "--property=RuntimeMaxSec=10", "--"]
        if unit and system.run(["systemctl", "is-active", "--", unit], 60).code != 0:
            problem = f"{name} does not run"
        elif check and system.run([*shell, "/bin/sh", "-c", check], 30).code != 0:
            problem = f"{name} does not pass its check"
        found[name] = Finding(State.BROKEN if problem else State.HEALTHY, problem, Role.PERMANENT)
    return found
