"""Map the keys of a machine's health findings to its applications. This module imports little."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Collection

from proa.machine import apps
from proa.machine.fleet import SHARES
from proa.machine.system import disk
from proa.machine.system.machine import System
from proa.wire.findings import Cause, Condition, Finding, State
from proa.wire.record import replace


def last_changes(system: System) -> dict[str, int]:
    """Return a number for each application that differs after each attempt to change it."""
    times = {}
    for directory in disk.listing(system.path(apps.DIRECTORY), "[a-z0-9]*"):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            times[directory.name] = (directory / "state.json").stat().st_mtime_ns
    return times


def busy(system: System) -> set[str]:
    """Return the applications that Proa is changing, or may have frozen."""
    if not system.path(apps.BUSY).exists():
        return set()
    from proa.machine.apps import lock  # it is seldom needed

    holder = lock.current_holder(system)
    if holder is None:
        return set()
    return {holder.app} if holder.app else set(last_changes(system))


def guard(app: str) -> str:
    """Return the part that stands for the request through the proxy."""
    return f"check app-{app}"


def of_service(condition: Condition, app: str, service: str) -> Condition:
    """Return the containers of a service, without those that were removed."""
    alias = f"container of {app}/{service}"
    return {
        part: finding
        for part, finding in condition.items()
        if alias in finding.aliases and finding.run
    }


def app_of(part: str, finding: Finding) -> str:
    """Return the application or Compose project that a part belongs to, or ""."""
    if part.startswith(guard("")):
        return part.removeprefix(guard(""))
    names = (re.fullmatch("container of ([^/]+)/.+", alias) for alias in finding.aliases)
    return next((name[1] for name in names if name), "")


def without(condition: Condition, names: Collection[str]) -> Condition:
    """Return a condition without the containers and the requests of some applications."""
    guards = {guard(name) for name in names}
    return {
        part: finding
        for part, finding in condition.items()
        if part not in guards and not _is_container_of(finding, names)
    }


def departed(system: System, before: Condition) -> Condition:
    """Return findings for the parts of applications that have left, so that none is missed."""
    names = {app_of(part, finding) for part, finding in before.items()} & last_changes(
        system
    ).keys()
    if not names:
        return {}
    from proa.machine.apps import departure, store  # most machines have no applications

    left = {name for name in names if departure.read(store.App(system, name))}
    stopped = Finding(State.STOPPED, cause=Cause.STOPPED, stopped_by_owner=True)
    return {part: stopped for part, finding in before.items() if app_of(part, finding) in left}


def cut_off(system: System, worse: Collection[str], condition: Condition) -> set[str]:
    """Return the applications with ``worse`` parts whose shared port is down on another machine."""
    if not (worse and system.path(SHARES).exists()):
        return set()
    names = {_owner(part, condition) for part in worse} - {""}
    result = system.run(["/usr/lib/proa/share-outages", *sorted(names)], 60)
    if result.code != 0:
        print(f"cannot check the shared ports of other machines: {result.output.strip()}")
        return set()
    outages = json.loads(result.output.splitlines()[-1])
    for name, sentence in outages.items():
        print(f"{name} does not count against this release: {sentence}")
    return set(outages)


def as_broken(before: Condition, names: Collection[str]) -> Condition:
    """Return a condition in which some applications did not work, so that they cannot get worse."""
    return {
        part: replace(was, state=State.BROKEN) if _owner(part, before) in names else was
        for part, was in before.items()
    }


def _owner(part: str, condition: Condition) -> str:
    """Like :func:`app_of`, but also for the ports of a container."""
    if (finding := condition.get(part)) is None:
        return ""
    return app_of(part, finding) or app_of(finding.parent, condition.get(finding.parent, finding))


def _is_container_of(finding: Finding, names: Collection[str]) -> bool:
    prefixes = tuple(f"container of {name}/" for name in names)
    return any(alias.startswith(prefixes) for alias in finding.aliases)
