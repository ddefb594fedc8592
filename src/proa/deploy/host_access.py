"""Find the keys with which a Compose project reaches the machine's network or controls it."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any

Entry = Mapping[str, Any]
Text = Callable[[object], str]
"""Returns a value with its variables substituted."""

_SOCKETS = ("/run/docker.sock", "/var/run/docker.sock")
_TRUE = ("true", "yes", "y", "on")


def describe(sections: Mapping[str, Mapping[str, Entry]], text: Text) -> str:
    """Return the first such key in words, or "" if the containers stay on their own bridges."""
    checks = {"services": _of_service, "networks": _of_network, "volumes": _of_volume}
    for section, check in checks.items():
        for name, entry in sections.get(section, {}).items():
            for access in check(entry, text):
                return f"the {section.removesuffix('s')} {name} {access}"
    return ""


def _of_service(service: Entry, text: Text) -> Iterator[str]:
    if text(service.get("network_mode")) == "host":
        yield "has network_mode: host"
    if text(service.get("privileged")).lower() in _TRUE:
        yield "is privileged"
    if text(service.get("use_api_socket")).lower() in _TRUE:
        yield "has Docker's socket"
    mounts = service.get("volumes")
    for mount in mounts if isinstance(mounts, list) else ():
        source = text(mount.get("source")) if isinstance(mount, dict) else _source(text(mount))
        if _has_socket(source):
            yield f"has Docker's socket, through {source}"


def _source(mount: str) -> str:
    source, separator, _ = mount.partition(":")
    return source if separator else ""  # a single path is an unnamed volume


def _of_network(network: Entry, text: Text) -> Iterator[str]:
    if (driver := text(network.get("driver"))) in ("macvlan", "ipvlan", "host"):
        yield f"has the driver {driver}"
    external = network.get("external")
    if text((external if isinstance(external, dict) else network).get("name")) == "host":
        yield "is the machine's own"


def _of_volume(volume: Entry, text: Text) -> Iterator[str]:
    options = volume.get("driver_opts")
    if isinstance(options, dict) and _has_socket(device := text(options.get("device"))):
        yield f"has Docker's socket, through {device}"


def _has_socket(path: str) -> bool:
    """Return whether a path of the machine is Docker's socket, or a directory above it."""
    if not path.startswith("/"):
        return False
    normal = posixpath.normpath(f"/{path.lstrip('/')}")
    return any(PurePosixPath(socket).is_relative_to(normal) for socket in _SOCKETS)
