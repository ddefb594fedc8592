"""Detect container engines that work for a unit or script that counts as started already.

`docker compose up` or `docker run` in a simple service may download images and stop the previous
containers for minutes, without a job in systemd.
"""

from __future__ import annotations

import re

from proa.machine.system import docker
from proa.machine.system.machine import System

_LAYERS = (
    "var/lib/docker/tmp/GetImageBlob*",
    "var/lib/containerd/io.containerd.content.v1.content/ingest/*",
    "var/tmp/container_images_storage*",
)
"""Where Docker, containerd and Podman keep a layer until it is unpacked."""
_CONNECTION = re.compile(r'(\S+ +\S+) +users:.*"(?:dockerd|containerd|podman)"')
_REPLACING = re.compile(r"(\S*/)?(docker|podman) (container )?(stop|restart|rm|load|build) ")


def of_engines(system: System) -> set[str]:
    """Return a name for each download, and for each container that is being replaced."""
    activities = {str(path) for pattern in _LAYERS for path in system.root.glob(pattern)}
    sockets = system.run(["ss", "-Htnp", "state", "established"], 60).output
    activities.update(_CONNECTION.findall(sockets))
    processes = system.run(["ps", "-eo", "args="], 60).output.splitlines()
    activities.update(filter(_REPLACING.match, processes))
    if docker.is_active(system):  # Compose creates a container before it stops the previous one
        waiting = {"status": ["created", "removing"]}
        try:
            listed = docker.inspect(
                system, "containers/json", all=True, filters=waiting, seconds=60
            )
            activities.update(container["Id"] for container in listed)
        except docker.NoAnswer as error:  # it may be too busy
            activities.add(error.message)
    return activities
