"""Keep a leak inside its container, and notice a lasting shortage of memory."""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Mapping
from typing import Any

from proa.machine.system import defaults, docker
from proa.machine.system import memory as kernel
from proa.machine.system.machine import System
from proa.machine.upkeep import memory_plan as plan
from proa.machine.upkeep.memory_plan import Group, Memory

_STATE = f"{kernel.DIRECTORY}/history.json"
_PROXY = "/proa-proxy"
_GROUPS = "/sys/fs/cgroup"
# Containers below a cgroup-parent of the owner's are left alone.
_CONTAINER = re.compile(r"system\.slice/docker-([0-9a-f]{64})\.scope")
_PATTERNS = ("system.slice/*/", "machine.slice/*/", "proa-build-*/")
_LOGINS = "user.slice"
_SLICES = (_LOGINS, "kubepods.slice", "proabuilder.slice")
_RECLAIMABLE = ("active_file", "inactive_file", "slab_reclaimable")
_DOCKER_SECONDS = 15
_PAGE = os.sysconf("SC_PAGE_SIZE")


def run(system: System) -> None:
    """Measure the memory, and renew the limits and priorities of containers and logins."""
    if kernel.is_shared(system):
        return
    memory = measure(system)
    state = _load(system)
    history = plan.remember(memory, state.get("history", {}))
    minutes = plan.minutes_short(memory, state.get("minutes_short", 0))
    _save(system, _STATE, {"history": history, "minutes_short": minutes})
    suspect = plan.grower(memory, history) if plan.is_tight(memory) else ""
    has_limits = not defaults.is_kept(system, "memory")
    guarded = _guard_containers(system, memory, suspect, has_limits=has_limits)
    # The kernel may have killed something meanwhile.
    if has_limits and plan.is_thrashing(memory) and plan.is_thrashing(measure(system)):
        print("the machine is stalled for lack of memory, so the kernel kills a process")
        system.path("/proc/sysrq-trigger").write_text("f")
    if has_limits and not system.in_memory:  # there, an installation may need the margin
        guarded["limits"] += _limit_logins(system, memory)
    _save(system, kernel.GUARDED, guarded)


def is_short(system: System) -> bool:
    """Return whether memory has been short for some minutes."""
    return bool(_load(system).get("minutes_short", 0) >= plan.SHORT_MINUTES)


def _load(system: System) -> dict[str, Any]:
    return dict(json.loads(system.text(_STATE) or "{}"))


def _save(system: System, path: str, content: object) -> None:
    with contextlib.suppress(OSError):  # the limits matter more
        system.path(kernel.DIRECTORY).mkdir(exist_ok=True)
        system.files.replace(system.path(path), json.dumps(content))


def measure(system: System) -> Memory:
    """Return the memory of the machine, and what uses it."""
    top = system.path(_GROUPS)
    directories = [path for pattern in _PATTERNS for path in top.glob(pattern)]
    names = [*(str(path.relative_to(top)) for path in directories), *_SLICES]
    sizes = _numbers(system.text("/proc/meminfo"))
    waits = re.match(r"some avg10=(\S+) avg60=(\S+)", system.text("/proc/pressure/memory"))
    return Memory(
        total=sizes["MemTotal"] << 10,
        available=sizes["MemAvailable"] << 10,
        free_swap=sizes.get("SwapFree", 0) << 10,
        stalled=min(map(float, waits.groups())) if waits else 0,
        groups=tuple(filter(None, (_group(system, name) for name in names))),
    )


def _group(system: System, name: str) -> Group | None:
    current = system.text(f"{_GROUPS}/{name}/memory.current")
    parts = _numbers(system.text(f"{_GROUPS}/{name}/memory.stat"))
    if not (current and parts):
        return None
    used = max(0, int(current) - sum(parts[part] for part in _RECLAIMABLE))
    first = system.text(f"{_GROUPS}/{name}/cgroup.procs").partition("\n")[0]
    priority = system.text(f"/proc/{first}/oom_score_adj") if first else ""
    return Group(name, used, name == "proabuilder.slice" or priority == str(kernel.FIRST_TO_DIE))


def _numbers(text: str) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"^(\w+):? +(\d+)", text, re.MULTILINE)}


def _guard_containers(
    system: System, memory: Memory, suspect: str, *, has_limits: bool
) -> dict[str, list[str]]:
    """Set the limits and priorities that owners have not set. Return the groups that have them."""
    guarded: dict[str, list[str]] = {"limits": [], "priorities": []}
    before = json.loads(system.text(kernel.GUARDED) or "{}")
    deadline = system.monotonic() + _DOCKER_SECONDS
    for group in sorted(memory.groups, key=lambda group: group.name != suspect):
        container = _describe(system, group) if system.monotonic() < deadline else None
        path = f"{_GROUPS}/{group.name}"
        if container is None or group.dies_first:
            for kind, paths in guarded.items():  # it keeps what it has
                paths += [path] if path in before.get(kind, ()) else []
            continue
        own = container["HostConfig"]
        with contextlib.suppress(OSError):  # it has just ended
            if container["Name"] == _PROXY:
                _prioritize(system, memory, path, kernel.PROXY_PRIORITY)
                system.path(f"{path}/memory.max").write_text("max")  # it had one while it was new
                continue
            is_suspect = group.name == suspect and not own["OomScoreAdj"]
            if not own["OomScoreAdj"]:
                guarded["priorities"].append(path)
                _prioritize(system, memory, path, plan.SUSPECT if is_suspect else None)
            if has_limits:  # killing one of many small processes would not end a shortage
                system.path(f"{path}/memory.oom.group").write_text(f"{is_suspect:d}")
            if has_limits and not own["Memory"]:
                guarded["limits"].append(path)
                present = system.text(f"{path}/memory.max")
                is_leaking = present.isdecimal() and plan.is_at_limit(memory, group, int(present))
                if not (is_suspect and is_leaking):  # more would only delay its end
                    system.path(f"{path}/memory.max").write_text(str(plan.limit(memory, group)))
    return guarded


def _limit_logins(system: System, memory: Memory) -> list[str]:
    """Limit all logins together, unless the owner has. Return their group if it has got a limit."""
    group = next((group for group in memory.groups if group.name == _LOGINS), None)
    if group is None:
        return []
    own = system.run(["systemctl", "show", "--value", "--property=MemoryMax", _LOGINS], 10)
    if own.output.strip() != "infinity":
        return []
    path = f"{_GROUPS}/{_LOGINS}"
    system.path(f"{path}/memory.max").write_text(str(plan.limit(memory, group)))
    return [path]


def _describe(system: System, group: Group) -> Mapping[str, Any] | None:
    found = _CONTAINER.fullmatch(group.name)
    if found is None or not docker.has_process(system):
        return None
    try:
        container = docker.inspect(system, f"containers/{found[1]}/json", seconds=5)
    except docker.NoAnswer:  # it does not while the container starts
        return None
    return dict(container) if container else None


def _prioritize(system: System, memory: Memory, path: str, fixed: int | None) -> None:
    for pid in kernel.processes(system.path(path)):
        with contextlib.suppress(OSError):  # it has just ended
            resident = int(system.path(f"/proc/{pid}/statm").read_text().split()[1]) * _PAGE
            priority = fixed or plan.priority(memory, resident)
            system.path(f"/proc/{pid}/oom_score_adj").write_text(str(priority))
