"""Decide how the services of a revision run, and in which order. No disk, network or clock."""

from __future__ import annotations

import copy
import graphlib
import hashlib
import json
import posixpath
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from proa.machine.apps.store import Model, Revision

LABEL = "proa.definition"
"""The label of a container with the result of :func:`definitions`."""
JOB = "proa.job"
"""The label of the containers of :func:`jobs`."""

_BUILD_NAMES = ("tags", "labels", "cache_from", "cache_to")
_UNITS = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "µs": 1e-6, "ns": 1e-9}


def jobs(model: Model) -> set[str]:
    """Return the services that must finish before others start."""
    return {
        name
        for service in model["services"].values()
        for name, need in service.get("depends_on", {}).items()
        if need["condition"] == "service_completed_successfully" and name in model["services"]
    }


def awaited(model: Model) -> set[str]:
    """Return the services that must be healthy before others start."""
    return {
        name
        for service in model["services"].values()
        for name, need in service.get("depends_on", {}).items()
        if need["condition"] == "service_healthy"
    }


def lenders(model: Model) -> set[str]:
    """Return the services whose containers others name in ``volumes_from``."""
    entries = (service.get("volumes_from", ()) for service in model["services"].values())
    return {entry.partition(":")[0] for names in entries for entry in names}


def dependencies(model: Model, names: Iterable[str]) -> set[str]:
    """Return all services that these depend on, also through others."""
    needed: set[str] = set()
    for name in names:
        direct = _direct_dependencies(model, name)
        needed |= direct | dependencies(model, direct - needed)
    return needed


def _direct_dependencies(model: Model, name: str) -> set[str]:
    needs: Collection[str] = model["services"][name].get("depends_on", {})
    return {other for other in needs if other in model["services"]}  # others may be optional


def stages(model: Model) -> list[list[str]]:
    """Return the services in groups that start together.

    Jobs run as early as they can, so that the old revision still serves if one of them fails.
    """
    early = jobs(model) | dependencies(model, jobs(model))
    graph = {
        name: _direct_dependencies(model, name) | (set() if name in early else early)
        for name in model["services"]
    }
    sorter = graphlib.TopologicalSorter(graph)
    sorter.prepare()
    result = []
    while ready := sorter.get_ready():
        result.append(sorted(ready))
        sorter.done(*ready)
    return result


def definitions(revision: Revision, *, with_dependencies: bool = True) -> dict[str, str]:
    """Return a hash for each service that changes whenever it needs a new container.

    It also changes with the services that it depends on, because it may keep connections to them.
    """
    model = revision.model
    fixed = with_fixed_address(revision)
    digests: dict[str, str] = {}
    for name in (name for stage in stages(model) for name in stage):
        service = model["services"][name]
        sources = {
            "secrets": [entry["source"] for entry in service.get("secrets", ())],
            "configs": [entry["source"] for entry in service.get("configs", ())],
            "volumes": [entry.get("source") for entry in service.get("volumes", ())],
            "networks": list(service.get("networks", ())),
        }
        needed = dependencies(model, [name]) - jobs(model) if with_dependencies else ()
        facts = (
            service,
            revision.images[name].id if name in revision.images else "",
            [model.get(section, {}).get(key) for section in sources for key in sources[section]],
            [tree for path, tree in sorted(revision.seeds.items()) if _mounts(service, path)],
            name in fixed,
            sorted(digests[other] for other in needed),
        )
        digests[name] = hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).hexdigest()[:32]
    return digests


def _mounts(service: Model, path: str) -> bool:
    """Return whether a service mounts this path below ``data``, or a part of it."""
    inside = "/data/" if path == "." else f"/data/{path}/"
    return any(inside in f"{mount.get('source')}/" for mount in service.get("volumes", ()))


def network_owner(model: Model, name: str) -> str:
    """Return the service whose network a service uses: usually itself."""
    mode: str = model["services"][name].get("network_mode", "")
    return network_owner(model, mode.removeprefix("service:")) if "service:" in mode else name


def restarted_with(model: Model, names: Iterable[str]) -> set[str]:
    """Return these services, and those that share their network or ask to restart with them."""
    chosen = set(names)
    others = {
        name
        for name, service in model["services"].items()
        for other, need in service.get("depends_on", {}).items()
        if other in chosen and (need.get("restart") or network_owner(model, name) == other)
    }
    return chosen if others <= chosen else restarted_with(model, chosen | others)


def behind_proxy(revision: Revision) -> set[str]:
    """Return the services that need a fixed address for the proxy."""
    owners = {network_owner(revision.model, route.service) for route in revision.routes}
    return {name for name in owners if revision.services[name].get("network_mode") != "host"}


def sharing(revision: Revision) -> set[str]:
    """Return the services that share a port with other applications."""
    return {share.service for share in revision.settings.share}


def with_fixed_address(revision: Revision) -> set[str]:
    """Return the services that the proxy or other applications reach in a network of Docker."""
    owners = {network_owner(revision.model, name) for name in sharing(revision)}
    return behind_proxy(revision) | owners


def program(revision: Revision, name: str) -> str:
    """Return a value that services share if they have the same image or the same ``build``.

    Compose labels each service's build, so their images never have the same ID.
    """
    builds = {revision.images[other].id: build for other, build in revision.builds.items()}
    return builds.get(revision.images[name].id, revision.images[name].id)


def build_hashes(builds: Model) -> dict[str, str]:
    """Return a hash of each ``build`` in a project, without the keys that only name its result."""
    hashes = {}
    for name, service in builds["services"].items():
        build = {key: value for key, value in service["build"].items() if key not in _BUILD_NAMES}
        hashes[name] = hashlib.sha256(json.dumps(build, sort_keys=True).encode()).hexdigest()[:32]
    return hashes


def needed_by_requests(revision: Revision, images: Mapping[str, Model]) -> set[str]:
    """Return the services for which requests must wait while they are replaced.

    Many files do not declare what depends on what, so any service with a port counts, unless it
    is a worker: it runs the program of a service with a domain, or depends on one.
    """
    served = {route.service for route in revision.routes}
    programs = {program(revision, name) for name in served}
    entrances = served | sharing(revision)
    needed = entrances | dependencies(revision.model, entrances)
    for name, service in revision.services.items():
        of_image = images.get(name, {}).get("Config", {}).get("ExposedPorts")
        is_worker = program(revision, name) in programs
        is_dependent = bool(served & dependencies(revision.model, [name]))
        has_port = service.get("ports") or service.get("expose") or (of_image and not is_worker)
        if has_port and not is_dependent:
            needed.add(name)
    return needed


def restart_policy(revision: Revision, name: str) -> str:
    """Return when Docker restarts a service. What starts after a boot does not depend on it."""
    own = own_restart_policy(revision.services[name])
    if name in jobs(revision.model):
        return own if own.startswith("on-failure") else "no"  # or else it would never end
    return own or "on-failure"  # nobody is there to restart it after a crash


def own_restart_policy(service: Model) -> str:
    """Return the policy that the Compose file gives a service, or ""."""
    swarm = service.get("deploy", {}).get("restart_policy")
    if swarm is None:
        return str(service.get("restart", ""))
    condition = swarm.get("condition", "any")
    if condition == "on-failure" and swarm.get("max_attempts"):
        return f"on-failure:{swarm['max_attempts']}"
    return {"any": "always", "none": "no"}.get(condition, str(condition))


def may_finish(revision: Revision, name: str) -> bool:
    """Return whether a service may end with the exit status 0. A server must not."""
    has_domain = any(route.service == name for route in revision.routes)
    has_ports = bool(revision.services[name].get("ports"))
    is_server = has_domain or (has_ports and restart_policy(revision, name) != "no")
    is_server = is_server or name in sharing(revision)
    return not is_server and not repeats(revision, name)


def repeats(revision: Revision, name: str) -> bool:
    """Return whether Docker restarts a service after the exit status 0."""
    return restart_policy(revision, name) in ("always", "unless-stopped")


def replicas(service: Model) -> int:
    return int(service.get("scale", service.get("deploy", {}).get("replicas", 1)))


def health_seconds(service: Model, image: Model) -> float:
    """Return how long a service may take to pass its health check, or 0 if it has none.

    ``image`` is Docker's description of its image.
    """
    own = service.get("healthcheck", {})
    inherited = image.get("Config", {}).get("Healthcheck") or {}
    test = own.get("test") or inherited.get("Test") or ["NONE"]
    if own.get("disable") or test[0] == "NONE":
        return 0
    start = seconds(own.get("start_period", "")) or inherited.get("StartPeriod", 0) / 1e9
    interval = seconds(own.get("interval", "")) or inherited.get("Interval", 0) / 1e9 or 30
    retries = own.get("retries") or inherited.get("Retries") or 3
    return float(start + retries * interval)


def seconds(duration: str) -> float:
    """Return the length of a duration like ``1m30s``."""
    parts = re.findall(r"([0-9.]+)([a-zµ]+)", duration)
    return sum(float(number) * _UNITS[unit] for number, unit in parts)


def complete(revision: Revision) -> Model:
    """Return the project that Compose runs."""
    model: dict[str, Any] = copy.deepcopy(dict(revision.model))
    hashes = definitions(revision)
    for name, service in model["services"].items():
        service["image"] = revision.images[name].reference
        service["pull_policy"] = "never"
        service.setdefault("labels", {})[LABEL] = hashes[name]
        if name in jobs(revision.model):
            service["labels"][JOB] = ""
        if (policy := restart_policy(revision, name)) != own_restart_policy(service):
            service["restart"] = policy
            service.get("deploy", {}).pop("restart_policy", None)
        for target, volume in revision.volumes.get(name, {}).items():
            _attach(service, target, volume)
            model.setdefault("volumes", {})[volume] = {"name": volume, "external": True}
    return model


def _attach(service: dict[str, Any], target: str, volume: str) -> None:
    """Let a service mount an existing volume instead of a new, unnamed one."""
    mounts = service.setdefault("volumes", [])
    for mount in mounts:
        if posixpath.normpath(mount["target"]) == target:
            mount["source"] = volume
            return
    mounts.append({"type": "volume", "source": volume, "target": target})
