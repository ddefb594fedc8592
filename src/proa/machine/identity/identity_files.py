"""Find the files by which other machines and services recognize this machine."""

from __future__ import annotations

import re
from pathlib import Path

from proa.machine import fleet
from proa.machine.identity import neighbours
from proa.machine.system import KUBERNETES_CONF, disk, etcd_settings, figure_log
from proa.machine.system.machine import System
from proa.machine.update import REPORT_KEY

_CLUSTER = "/var/lib/proa/cluster"
_REBOOT_PERMISSION = "/var/lib/proa/reboot.json"

_KUBERNETES = "/var/lib/proa/kubernetes"
_NODE = (_KUBERNETES, "/var/lib/kubelet/pki", "/etc/kubernetes/manifests")

_DOCKER_SETTINGS = (
    "etc/docker/daemon.json",
    "etc/default/docker",
    "etc/systemd/system/docker.service",
    "etc/systemd/system/docker.service.d/*.conf",
    "run/systemd/system/docker.service.d/*.conf",
)


def paths(system: System) -> list[Path]:
    """Return what a copy must not use, except SSH host keys. Some of it may not exist."""
    return [
        *map(system.path, (_CLUSTER, _REBOOT_PERMISSION, REPORT_KEY, neighbours.ADDRESSES)),
        *map(system.path, (fleet.KEY, fleet.NETDEV, fleet.NETWORK)),
        *map(system.path, _NODE if system.path(KUBERNETES_CONF).exists() else ()),
        system.path(figure_log.DIRECTORY),  # the server would count their requests again
        *_etcd(system),
        *(root / name for root in _docker_roots(system) for name in ("engine-id", "swarm")),
    ]


def host_keys(system: System) -> list[Path]:
    """Return the possible paths of SSH host keys."""
    return [
        system.path(f"/etc/ssh/ssh_host_{kind}_key{end}")
        for kind in ("ed25519", "ecdsa", "rsa")
        for end in ("", ".pub", "-cert.pub")
    ]


def memberships(system: System) -> list[str]:
    """Return the services that make this machine a part of a cluster."""
    units = []
    if system.path(f"{_CLUSTER}/key.pem").exists():
        units.append("proa-cluster.service")  # which starts etcd
    elif any(path.exists() for path in _etcd(system)):
        units.append("etcd.service")
    if system.path(f"{_KUBERNETES}/node.json").exists():
        units += ["proa-kubernetes.service", "kubelet.service"]
    if any((root / "swarm/docker-state.json").exists() for root in _docker_roots(system)):
        units.append("docker.service")
    return units


def _etcd(system: System) -> list[Path]:
    home = system.path("/var/lib/etcd")
    data = {home, *disk.listing(home), *_configured(system, etcd_settings.FILES, "data.dir")}
    logs = _configured(system, etcd_settings.FILES, "wal.dir")
    return sorted({directory / "member" for directory in data} | logs)


def _docker_roots(system: System) -> list[Path]:
    others = _configured(system, _DOCKER_SETTINGS, "data-root")
    return sorted({system.path("/var/lib/docker"), *others})


def _configured(system: System, patterns: tuple[str, ...], setting: str) -> set[Path]:
    """Return the paths that files give as the value of an option, a variable or a JSON key."""
    places = (system.root / pattern for pattern in patterns)
    files = (file for place in places for file in disk.listing(place.parent, place.name))
    text = "\n".join(system.text(str(file.relative_to(system.root))) for file in files)
    return {*map(system.path, re.findall(rf"""(?i){setting}["'\s:=]+(/[^"'\s]+)""", text))}
