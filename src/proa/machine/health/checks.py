"""Check the system: failed units, the network, enabled engines, and the owner's checks."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from proa.machine.system.assignments import assignments
from proa.machine.system.disk import listing
from proa.machine.system.machine import UNCONFINED, Completed, System
from proa.wire.findings import Cause, Condition, Finding, State

SERVICES = ("docker.service", "docker.socket", "etcd.service", "ssh.service")
PORTS = "ports"
"""The part that is broken if the listening ports cannot be listed."""
DIRECTORIES = ("/usr/lib/proa/health.d", "/etc/proa/health.d")
CHECK_TIMEOUT = 60  # seconds for each of the owner's checks
REQUEST = "check app-"
"""How the parts begin that stand for the request to an application."""
QUIET_UNIT = (*UNCONFINED, "--property=LogLevelMax=notice")
"""Checks run every minute, so systemd does not log their start and their end."""
_REQUESTS_AT_ONCE = 6
# These units run the health check.
_OWN_UNITS = frozenset({"proa-health.service", "proa-trial.service", "proa-trial-deadline.service"})
# The release is not to blame if a command of the owner's cloud-config fails, or if a user's session
# had to be killed.
_OWNERS = ("proa-script@", "session-")
# Units that a program has created, such as the probes of Podman. They have no lasting names.
_TRANSIENT = "/run/systemd/transient"
# Each connection to a socket has a unit with a new name.
_NUMBERED = re.compile(r"(?<=@)[0-9]+-[0-9].*")


def failed_units(system: System) -> Condition:
    """Report each failed unit."""
    result = system.run(["systemctl", "--failed", "--plain", "--no-legend", "--no-pager"], 60)
    if result.code != 0:
        return {"systemd": Finding(State.BROKEN, f"systemctl --failed: {last_line(result)}")}
    units = [line.split()[0] for line in result.output.splitlines() if line.strip()]
    return {
        f"unit {lasting_name(unit)}": Finding(
            State.FAILED, cause=Cause.FAILED, label=f"unit {unit}"
        )
        for unit in units
        if unit not in _OWN_UNITS and not unit.startswith(_OWNERS)
        if not system.path(f"{_TRANSIENT}/{unit}").exists()
    }


def lasting_name(unit: str) -> str:
    """Return the name of a unit without the part that changes with each connection."""
    return _NUMBERED.sub("*", unit)


def network(system: System) -> Condition:
    """Report if networkd manages links, but none of them is routable."""
    states = _link_states(system)
    if not states or "routable" in states:
        return {}
    problem = f"no network: no configured link is routable ({', '.join(sorted(states))})"
    return {"network": Finding(State.UNHEALTHY, problem)}


def is_online(system: System) -> bool:
    return "routable" in _link_states(system)


def _link_states(system: System) -> set[str]:
    """Return the states of the links that networkd manages, from its files (sd-network(3))."""
    directory = "/run/systemd/netif/links"
    names = [path.name for path in system.path(directory).glob("*")]
    links = [assignments(system.text(f"{directory}/{name}")) for name in names]
    return {
        link.get("OPER_STATE", "unknown")
        for link in links
        if link.get("ADMIN_STATE") in ("configured", "configuring", "failed")
        and link.get("REQUIRED_FOR_ONLINE", "yes") != "no"
    }


def engines(system: System) -> Condition:
    """Report each enabled service that is not active."""
    properties = (
        "Id,ActiveState,SubState,UnitFileState,WantedBy,RequiredBy,ConditionResult,"
        "ConditionTimestampMonotonic"
    )
    result = system.run(["systemctl", "show", f"--property={properties}", *SERVICES], 60)
    if result.code != 0:
        return {"systemd": Finding(State.BROKEN, f"systemctl show: {last_line(result)}")}
    return inactive_engines(assignments(block) for block in result.output.split("\n\n"))


def inactive_engines(units: Iterable[Mapping[str, str]]) -> Condition:
    """Return the findings of :func:`engines` from the properties of the :data:`SERVICES`."""
    problems = {}
    for unit in units:
        state = unit.get("ActiveState", "unknown")
        substate = unit.get("SubState", "")
        waits = waits_for_cluster(unit.get("Id", ""), substate)
        expected = substate.startswith("auto-restart") or (_expected(unit) and not waits)
        if expected and state != "active":
            starting = state in ("activating", "reloading", "refreshing")
            problems[f"unit {unit.get('Id')}"] = Finding(
                State.UNHEALTHY if starting else State.FAILED,
                state,
                cause=Cause.INACTIVE,
                label=unit.get("Id", ""),
            )
    return problems


def waits_for_cluster(name: str, substate: str) -> bool:
    """Return whether a unit is etcd, and has not found enough other members yet."""
    return name == "etcd.service" and substate == "start"


def _expected(unit: Mapping[str, str]) -> bool:
    """Return whether this unit starts at boot. An enabled unit that nothing wants is an alias."""
    wanted_by = unit.get("WantedBy") or unit.get("RequiredBy")
    skipped = (
        unit.get("ConditionResult") == "no" and unit.get("ConditionTimestampMonotonic", "0") != "0"
    )
    return unit.get("UnitFileState") == "enabled" and bool(wanted_by) and not skipped


def scripts(system: System, skip: Collection[str] = ()) -> Condition:
    """Run the owner's checks, except for the parts in ``skip``."""
    programs = {f"check {program.name}": program for program in programs_in(system, DIRECTORIES)}
    parts = [part for part in programs if part not in skip]

    def check(part: str) -> Finding:
        problem = run_program(system, programs[part], CHECK_TIMEOUT)
        return Finding(State.BROKEN if problem else State.HEALTHY, problem)

    done = {}
    if len(requests := [part for part in parts if part.startswith(REQUEST)]) > 1:
        from concurrent.futures import ThreadPoolExecutor  # slow to import

        # Or else each application that does not answer would delay the news about the others.
        with ThreadPoolExecutor(_REQUESTS_AT_ONCE) as pool:
            done = dict(zip(requests, pool.map(check, requests), strict=True))
    return {part: done.get(part) or check(part) for part in parts}


def programs_in(system: System, directories: Sequence[str]) -> list[Path]:
    """Return the programs in some directories, in the order of their names.

    A program in a later directory replaces the one with the same name in an earlier one. An empty
    file, or one that is not executable, disables it.
    """
    paths: dict[str, Path] = {}
    for directory in directories:
        paths |= {path.name: path for path in listing(system.path(directory)) if path.is_file()}
    ordered = (paths[name] for name in sorted(paths))
    return [path for path in ordered if os.access(path, os.X_OK) and path.stat().st_size]


def run_program(system: System, path: Path, seconds: int, *options: str) -> str:
    """Run a program in a transient unit, and return why it fails, or ""."""
    limit = f"--property=RuntimeMaxSec={seconds}"
    proxy = "--property=EnvironmentFile=-/run/proa/proxy.env"
    result = system.run([*QUIET_UNIT, limit, proxy, *options, "--", str(path)], seconds)
    problem = f"/{path.relative_to(system.root)}: {last_line(result)}"[:300]
    return problem if result.code != 0 else ""


def last_line(result: Completed) -> str:
    """Return why a command has failed."""
    return result.output.strip().rpartition("\n")[2] or f"exit status {result.code}"
