"""Turn a revision into a project that cannot reach production. No disk, network or clock."""

from __future__ import annotations

import copy
import posixpath
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

from proa.machine.apps import model
from proa.machine.apps.store import Model, Revision
from proa.machine.health.containers import HELPER

NETWORK = "proa-restore-drill"

# Only these keys are kept, so that a new one of Compose cannot open a way out.
_HARMLESS = (
    *("command", "entrypoint", "environment", "working_dir", "user", "group_add", "init", "tty"),
    *("stdin_open", "hostname", "domainname", "healthcheck", "read_only", "tmpfs", "shm_size"),
    *("ulimits", "cap_drop", "expose", "links", "secrets", "configs", "platform", "stop_signal"),
    *("mem_limit", "memswap_limit", "cpus", "pids_limit", "sysctls"),
)
_MAY_BE_NEEDED = (
    "privileged",
    "devices",
    "pid",
    "ipc",
    "runtime",
    "security_opt",
    "external_links",
)
_HARMLESS_CAPABILITIES = (
    *("CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "SETGID", "SETUID", "KILL", "SYS_CHROOT"),
    *("NET_BIND_SERVICE", "IPC_LOCK", "SYS_NICE", "AUDIT_WRITE", "SETPCAP"),
)

Locate = Callable[[str, Model], str | None]
"""Return the directory or file that stands in for a mount of a service, or None for nothing."""


@dataclass(frozen=True)
class Copy:
    """The project of a restore drill."""

    project: Model
    lacks: Mapping[str, str]
    """For each service that may be unable to work there, what it lacks."""


def isolate(
    revision: Revision, images: Mapping[str, Model], names: Collection[str], locate: Locate
) -> Copy:
    """Return a project with these services. ``images`` has Docker's description of each image."""
    services = {}
    lacks = {}
    for name in names:
        original = revision.services[name]
        service: dict[str, Any] = {
            key: copy.deepcopy(original[key]) for key in _HARMLESS if key in original
        }
        service |= {
            "image": revision.images[name].reference,
            "pull_policy": "never",
            "labels": {HELPER: ""},  # a proxy of the owner would follow the original ones
            "oom_score_adj": 1000,
            "cpu_shares": 64,
            "logging": {"driver": "json-file"},
        }
        missing = [key for key in _MAY_BE_NEEDED if original.get(key)]
        missing += _connect(service, original, names)
        missing += _mount(service, name, revision, images[name], locate)
        capabilities = [word.removeprefix("CAP_") for word in original.get("cap_add", ())]
        service["cap_add"] = [word for word in capabilities if word in _HARMLESS_CAPABILITIES]
        missing += [word for word in capabilities if word not in _HARMLESS_CAPABILITIES]
        shared = [entry for entry in original.get("volumes_from", ()) if _first(entry) in names]
        service["volumes_from"] = shared
        if model.health_seconds(original, images[name]):
            service.setdefault("healthcheck", {}).update(start_interval="1s", start_period="1h")
        services[name] = service
        if missing:
            lacks[name] = missing[0]
    project: dict[str, Any] = {
        "services": services,
        "networks": {"default": {"name": NETWORK, "external": True}},
    }
    for section in ("secrets", "configs"):
        project[section] = {
            key: _with_file(entry, locate) for key, entry in revision.model.get(section, {}).items()
        }
    return Copy(project, lacks)


def _first(entry: str) -> str:
    return entry.partition(":")[0]


def _with_file(entry: Model, locate: Locate) -> Model:
    if "file" not in entry:
        return entry
    mount = {"type": "bind", "source": entry["file"], "target": "/", "read_only": True}
    return {"file": locate("", mount) or "/dev/null"}


def _connect(service: dict[str, Any], original: Model, names: Collection[str]) -> list[str]:
    """Put a service into the only network. Return what it lacks there."""
    service["links"] = [entry for entry in service.get("links", ()) if _first(entry) in names]
    mode = original.get("network_mode", "")
    if mode.startswith("service:") and mode.removeprefix("service:") in names:
        service["network_mode"] = mode
        return []
    networks = [entry or {} for entry in original.get("networks", {}).values()]
    aliases = {alias for entry in networks for alias in entry.get("aliases", ())}
    aliases |= {original["container_name"]} if "container_name" in original else set()
    service["networks"] = {"default": {"aliases": sorted(aliases)}}
    if any("ipv4_address" in entry for entry in networks):
        return ["its fixed address"]
    return [f"the network mode {mode}"] if mode not in ("", "none") else []


def _mount(
    service: dict[str, Any], name: str, revision: Revision, image: Model, locate: Locate
) -> list[str]:
    """Give a service the restored copies of its mounts. Return those that it lacks."""
    original = revision.services[name]
    mounts = {posixpath.normpath(mount["target"]): mount for mount in original.get("volumes", ())}
    in_memory = {_first(entry) for entry in original.get("tmpfs", ())}
    for target in image.get("Config", {}).get("Volumes") or ():
        if target not in in_memory and "volumes_from" not in original:
            mounts.setdefault(posixpath.normpath(target), {"type": "volume", "target": target})
    service["volumes"] = []
    missing = []
    for target, mount in mounts.items():
        source = None if mount["type"] == "tmpfs" else locate(name, {**mount, "target": target})
        if source is not None:
            is_read_only = mount.get("read_only", False)
            entry = {"type": "bind", "source": source, "target": target, "read_only": is_read_only}
        elif mount["type"] == "tmpfs":
            entry = dict(mount)
        else:
            missing.append(target)
            if "." in posixpath.basename(target):  # probably a file or a socket
                continue
            entry = {"type": "volume", "target": target}
        service["volumes"].append(entry)
    return missing
