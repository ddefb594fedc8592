"""Keep the names of shared ports working while Docker is stopped for a quiet update.

In a network of Compose, a container's name server is a part of Docker. So until the update has
ended, these names are also in each container's ``/etc/hosts``. Their addresses never change.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from proa.machine.system import zone
from proa.machine.system.machine import System
from proa.wire.fleet_map import service_name

_CONTAINERS = "/var/lib/docker/containers"
_HEADING = b"\n# Proa has added the following lines for a quiet update.\n"
_LARGEST = 1 << 20  # a container can write to its file


def pin(system: System) -> None:
    """Add the names that a container does not list itself."""
    addresses = {service_name(app): address for app, address in zone.read(system).items()}
    for file, content in _files(system) if addresses else ():
        missing = [name for name in addresses if name.encode() not in content.split()]
        if lines := "".join(f"{addresses[name]}\t{name}\n" for name in missing):
            with file.open("ab") as hosts:  # it is mounted, so it cannot be replaced
                hosts.write(_HEADING + lines.encode())


def end(system: System) -> None:
    """Undo :func:`pin`, unless a container has added lines of its own since then."""
    for file, content in _files(system):
        original, _, added = content.partition(_HEADING)
        lines = added.replace(_HEADING, b"").splitlines()
        if lines and all(line.endswith(service_name("").encode()) for line in lines):
            os.truncate(file, len(original))


def _files(system: System) -> Iterator[tuple[Path, bytes]]:
    for file in system.path(_CONTAINERS).glob("*/hosts"):
        try:
            with file.open("rb") as hosts:
                content = hosts.read(_LARGEST)
        except FileNotFoundError:  # the container has been removed
            continue
        if len(content) < _LARGEST:
            yield file, content
