"""Decide how a test copy of an application is kept away from production. No disk or network.

A copy has the real secrets, so two independent measures protect production's data. The copy's
Compose project loses everything that the machine itself would connect to, and the machine's
firewall rejects new connections to other hosts.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import PurePosixPath
from typing import Any

Model = dict[str, Any]
"""A Compose project or a part of it, as ``docker compose config`` prints it."""

TABLE = "inet proa-isolation"
"""A reload of nftables.service keeps the tables whose names begin with ``proa-``."""
COUNTER = "rejected"

# These are the same in the user networks of QEMU and slirp4netns.
_HOST = "10.0.2.2"
_NAME_SERVER = "10.0.2.3"

_LOCAL_LOG_DRIVERS = ("json-file", "local", "journald", "none")
_DOCKER_SOCKETS = ("/run/docker.sock", "/var/run/docker.sock")
_FIREWALL_CAPABILITIES = {"ALL", "NET_ADMIN", "SYS_ADMIN"}
_HARMLESS_ARGUMENT = re.compile(
    r"v?\d{1,4}(\.\d{1,4}){0,2}(-[a-z]+[0-9.]*)?|true|false|production|development|latest|"
)


class Isolation(Enum):
    """What cannot connect to other hosts."""

    OFF = auto()
    APPLICATIONS = auto()  # the owner's test configuration may need the network
    MACHINE = auto()  # this includes the kernel and Docker's daemon


@dataclass(frozen=True)
class Shares:
    """The storage of other hosts that the test configuration has set up on the machine."""

    mount_points: Collection[str] = ()
    volumes: Collection[str] = ()


def ruleset(isolation: Isolation, server_port: int) -> str:
    """Return the rules for nftables. Names still resolve, and the update server still answers."""
    allowed = f"""\
        ct direction reply accept
        meta oifkind "bridge" accept
        ip daddr {_NAME_SERVER} meta l4proto {{ tcp, udp }} th dport 53 accept"""
    own_containers = 'iifname { "docker0", "podman0" } accept'
    output = f"""\
    chain output {{
        type filter hook output priority filter - 10
{allowed}
        oifname "lo" accept
        tcp sport 22 accept
        udp dport {{ 67, 547 }} accept
        icmpv6 type {{ nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert }} accept
        ip daddr {_HOST} tcp dport {server_port} accept
        meta l4proto tcp counter name {COUNTER} reject with tcp reset
        reject
    }}"""
    return f"""\
add table {TABLE}
delete table {TABLE}
table {TABLE} {{
    counter {COUNTER} {{}}
    chain forward {{
        type filter hook forward priority filter - 10
{allowed}
        {"" if isolation is Isolation.MACHINE else own_containers}
        counter name {COUNTER} reject
    }}
{output if isolation is Isolation.MACHINE else ""}
}}
"""


def blocker(project: Model, isolation: Isolation) -> str:
    """Return why the firewall cannot isolate a project, or ""."""
    for name, service in project["services"].items():
        mode = service.get("network_mode", "")
        is_privileged = service.get("privileged", False)
        added = {entry.upper().removeprefix("CAP_") for entry in service.get("cap_add", ())}
        is_on_host = "host" in (mode, service.get("pid"))
        can_change_firewall = is_on_host and (is_privileged or added & _FIREWALL_CAPABILITIES)
        if isolation is not Isolation.OFF and can_change_firewall:
            return f"{name} can change the machine's firewall"
        if isolation is Isolation.APPLICATIONS:
            if mode == "host" or mode.startswith("container:"):
                return f"{name} has network_mode: {mode}"
            sources = (mount["source"] for mount in _binds(service))
            if is_privileged or any(_overlaps(source, _DOCKER_SOCKETS) for source in sources):
                return f"{name} can control the machine"
    return ""


def detach(project: Model, isolation: Isolation, shares: Shares) -> tuple[Model, list[str]]:
    """Return a project that stores nothing on other hosts, and a description of each change."""
    project = copy.deepcopy(project)
    changes = [*_replace_volumes(project, shares)]
    for name, service in project["services"].items():
        service.pop("volume_driver", None)
        for mount in _binds(service):
            if _overlaps(mount["source"], shares.mount_points):
                changes.append(f"an empty volume for {mount['source']}")
                service["volumes"].remove(mount)
                service["volumes"].append({"type": "volume", "target": mount["target"]})
        if service.get("logging", {}).get("driver", "local") not in _LOCAL_LOG_DRIVERS:
            del service["logging"]
            changes.append(f"local logs for {name}")
        # The rules for APPLICATIONS exempt Docker's default network.
        is_exempt = service.get("network_mode") in ("bridge", "default")
        if is_exempt and isolation is Isolation.APPLICATIONS:
            del service["network_mode"]
    if isolation is not Isolation.OFF:
        changes += _replace_networks(project)
    return project, list(dict.fromkeys(changes))


def _replace_volumes(project: Model, shares: Shares) -> Iterator[str]:
    for key, volume in project.get("volumes", {}).items():
        if volume.get("name") in shares.volumes:
            project["volumes"][key] = {"name": f"{volume['name']}-test-copy"}
        elif not is_local(volume.get("driver", "local"), volume.get("driver_opts", {}), shares):
            project["volumes"][key] = {"name": volume["name"]}
        else:
            continue
        yield f"an empty volume for {key}"


def is_local(driver: str, options: Mapping[str, Any], shares: Shares) -> bool:
    """Return whether a volume is known to have its data on the machine."""
    if driver != "local":
        return False
    if {"bind", "rbind"} & set(str(options.get("o", "")).split(",")):
        return not _overlaps(options.get("device", "/"), shares.mount_points)
    return not options or options.get("type") == "tmpfs"


def _replace_networks(project: Model) -> Iterator[str]:
    """Make each network an ordinary bridge. Others, such as macvlan, bypass the firewall."""
    for key, network in project.get("networks", {}).items():
        if network.get("name") in ("host", "bridge"):
            project["networks"][key] = {}
        elif network.get("driver", "bridge") != "bridge":
            del network["driver"]
            network.pop("driver_opts", None)
        else:
            continue
        yield f"a bridge for the network {key}"


def offline_build(build: Model) -> Model:
    """Return a build that has its real arguments and secrets, but whose steps have no network."""
    return {**_without(build, "cache_to"), "network": "none"}


def anonymous_build(build: Model) -> Model:
    """Return a build whose steps have the network, but no argument that could be a secret."""
    arguments = {
        name: value
        for name, value in build.get("args", {}).items()
        if value is not None and _HARMLESS_ARGUMENT.fullmatch(value)
    }
    kept = _without(build, "cache_to", "network", "secrets", "ssh")
    # A step that has ignored the lack of a network may be in the cache.
    return {**kept, "args": arguments, "no_cache": True}


def _without(build: Model, *keys: str) -> Model:
    return {key: value for key, value in build.items() if key not in keys}


def _binds(service: Model) -> list[Model]:
    return [mount for mount in service.get("volumes", ()) if mount["type"] == "bind"]


def _overlaps(path: str, others: Collection[str]) -> bool:
    """Return whether a path contains one of the others, or is in one."""
    own = PurePosixPath(path)
    return any(
        own.is_relative_to(other) or PurePosixPath(other).is_relative_to(own) for other in others
    )
