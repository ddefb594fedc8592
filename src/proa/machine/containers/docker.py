"""Call Docker's command-line client."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

DOWNLOAD_SECONDS = 3600.0

# In percent of the disk: images are removed above the first limit, until it is below the second.
_FULL, _ENOUGH = 85, 75


def docker(system: System, *arguments: str, seconds: float = 120.0) -> str:
    """Return the output of ``docker``, or raise :class:`MachineError` with its last line."""
    done = system.run(["docker", *arguments], seconds)
    if done.code != 0:
        last = done.output.strip().rpartition("\n")[2] or f"exit status {done.code}"
        raise MachineError(Code.UNEXPECTED, last.removeprefix("Error response from daemon: "))
    return done.output.strip()


def has_image(system: System, name: str) -> bool:
    return system.run(["docker", "image", "inspect", "--format", "{{.Id}}", name], 120).code == 0


def is_active(system: System) -> bool:
    """Return whether Docker runs. Any command of its client would start it."""
    return system.run(["systemctl", "is-active", "--quiet", "docker.service"], 60).code == 0


def inspected(system: System) -> list[Mapping[str, Any]]:
    """Return Docker's description of all containers."""
    ids = docker(system, "ps", "--all", "--quiet").split()
    if not ids:
        return []
    shown = system.run(["docker", "inspect", "--format", "{{json .}}", *ids], 120).output
    # Other lines are errors: a container has just ended.
    return [json.loads(line) for line in shown.split("\n") if line.startswith("{")]


def remove_unused_images(system: System, needed: Collection[str], *, now: bool = False) -> int:
    """Remove images, the oldest first, until enough of the disk is free. Return how many.

    Images of containers and those with the names ``needed`` stay. With ``now``, all others are
    removed, even if the disk is not nearly full.
    """
    if _used_percent(system) < _FULL and not now:
        return 0
    kept = {container["Image"] for container in inspected(system)}
    for name in needed:
        if has_image(system, name):
            kept.add(docker(system, "image", "inspect", "--format", "{{.Id}}", name))
    newest_first = docker(system, "image", "ls", "--quiet", "--no-trunc").splitlines()
    removed = 0
    for image in dict.fromkeys(reversed(newest_first)):
        if _used_percent(system) < _ENOUGH and not now:
            break
        if image not in kept:
            removed += system.run(["docker", "image", "rm", "--force", image], 600).code == 0
    return removed


def _used_percent(system: System) -> float:
    import shutil

    root = docker(system, "info", "--format", "{{.DockerRootDir}}").rpartition("\n")[2]
    usage = shutil.disk_usage(system.path(root))
    return 100 * usage.used / (usage.used + usage.free)
