"""What applications need around their machines: a registry, DNS, certificates and a workstation."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import yaml

from proa import paths
from proa.lab.machines.cluster import Cluster
from proa.lab.services import pebble, registry
from proa.lab.services.pebble import Authority
from proa.lab.services.registry import Registry
from proa.lab.services.visitors import Server
from proa.progress import Report
from proa.testbed import up
from proa.testbed.machines import root_disk
from proa.testbed.machines.machine import free_port

# The mount is private, so only the command sees it.
_RESOLVER = """sudo sh -ec '
mkdir -p /etc/systemd/resolved.conf.d
printf "[Resolve]\\nDNS={address}\\n" > /etc/systemd/resolved.conf.d/lab.conf
systemctl try-reload-or-restart systemd-resolved.service
'"""
_USE_DNS = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'

_SSH_CONFIG = """\
Host *
    IdentityFile "{key}"
    IdentitiesOnly yes
    StrictHostKeyChecking accept-new
    UserKnownHostsFile "{home}/known_hosts"
    LogLevel ERROR
"""


@dataclass(frozen=True)
class Workstation:
    """A user's computer in the network of the machines. It finds them, and all domains, in DNS."""

    home: Path
    prefix: tuple[str, ...]
    """The start of a command line that runs a program there."""
    environment: Mapping[str, str]

    def write(self, path: str, text: str) -> None:
        """Write a file below the user's home directory."""
        (self.home / path).parent.mkdir(parents=True, exist_ok=True)
        (self.home / path).write_text(text)

    def run(self, command: str, directory: str = ".") -> subprocess.CompletedProcess[str]:
        """Run a shell command. Its ``stdout`` also has what it has printed to stderr."""
        return subprocess.run(
            [*self.prefix, "sh", "-c", command],
            cwd=self.home / directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            check=False,
        )


@dataclass(frozen=True)
class Hosting:
    """Machines that trust the ``authority`` and the ``registry``."""

    machines: Cluster
    authority: Authority
    registry: Registry
    workstation: Workstation

    def start(
        self,
        names: Sequence[str],
        settings: Mapping[str, object] | None = None,
        *,
        root_filesystem: root_disk.FileSystem | None = None,
        root_size: int = root_disk.DEFAULT_SIZE,
    ) -> None:
        """Start new machines with more keys of a cloud-config, and wait until they are healthy."""
        files = (self.authority.certificate, self.authority.root, self.registry.certificate)
        document = {
            "ca_certs": {"trusted": [file.read_text() for file in files]},
            **(settings or {}),
        }
        user_data = f"#cloud-config\n{yaml.safe_dump(document)}"
        for name in names:
            self.machines.add(name, user_data, root_filesystem=root_filesystem, root_size=root_size)
            self.machines.start(name)
            self.point(name, [name])
        for name in names:
            up.wait_for_health_check(self.machines.machines[name], self.machines.shells[name])
            self.machines.run(name, _RESOLVER.format(address=self.authority.address))

    def point(self, domain: str, names: Sequence[str]) -> None:
        """Point a domain to these machines."""
        self.authority.set_records(domain, [self.machines.machines[name].address for name in names])

    def server(self, domain: str, name: str) -> Server:
        """Return the way from this process to a domain on one machine, whatever DNS has."""
        port = free_port()
        self.machines.network.forward(port, self.machines.machines[name].address, 443)
        return Server(domain, port, self.authority.root)


def wait_for_certificate(server: Server, seconds: float) -> str:
    """Return the serial number of a server's certificate. Raises :class:`OSError` without one."""
    end = time.monotonic() + seconds
    while True:
        try:
            with contextlib.closing(server.connect()) as connection:
                certificate = cast(ssl.SSLSocket, connection.sock).getpeercert() or {}
                return str(certificate["serialNumber"])
        except OSError:
            if time.monotonic() > end:
                raise
            time.sleep(0.2)


@contextlib.contextmanager
def running(
    machines: Cluster, report: Report, validity: int = pebble.NINETY_DAYS
) -> Iterator[Hosting]:
    """Start the services. Certificates last for ``validity`` seconds."""
    site = machines.site
    with (
        pebble.running(
            site.home / "pebble", machines.network, site.cache, report, validity
        ) as authority,
        registry.running(site.home / "registry", site.cache, report) as image_registry,
    ):
        workstation = _make_workstation(site.home / "workstation", machines, authority)
        yield Hosting(machines, authority, image_registry, workstation)


def _make_workstation(home: Path, machines: Cluster, authority: Authority) -> Workstation:
    private = ("unshare", "--mount", "--propagation=private")
    prefix = (*machines.network.enter(), *private, "sh", "-c", _USE_DNS, str(home / "resolv.conf"))
    environment = {
        "HOME": str(home),
        "PATH": f"{home}/bin:{os.environ['PATH']}",
        "PYTHONIOENCODING": "utf-8",
        "PYTHONPATH": str(paths.PACKAGE.parent),
        "PYTHONPYCACHEPREFIX": sys.pycache_prefix or "",
        "SSL_CERT_FILE": str(authority.root),
    }
    workstation = Workstation(home, prefix, environment)
    workstation.write("resolv.conf", f"nameserver {authority.address}\n")
    workstation.write("ssh_config", _SSH_CONFIG.format(key=machines.site.ssh_key, home=home))
    commands = {
        "proa": [sys.executable, "-P", "-m", "proa.cli"],
        # ssh ignores $HOME.
        "ssh": [shutil.which("ssh") or "/usr/bin/ssh", "-F", str(home / "ssh_config")],
    }
    for name, command in commands.items():
        workstation.write(f"bin/{name}", f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        (home / "bin" / name).chmod(0o755)
    return workstation
