"""Run several machines in systemd-nspawn that share a network and a cloud-config."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from pathlib import Path

from proa.factory.debian import sdk
from proa.lab.machines import wireguard
from proa.testbed.machines import node, nspawn, root_disk, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.network import Network
from proa.testbed.machines.nspawn import Machine
from proa.testbed.machines.shell import Shell
from proa.testbed.site import Site


@dataclass
class Cluster:
    """Machines with a common network. The host is at 10.0.2.2."""

    site: Site
    release: Path
    network: Network
    emulator: Emulator
    machines: dict[str, Machine] = field(default_factory=dict)
    shells: dict[str, Shell] = field(default_factory=dict)

    def add(
        self,
        name: str,
        user_data: str,
        address: str = "",
        *,
        root_filesystem: root_disk.FileSystem | None = None,
        root_size: int = root_disk.DEFAULT_SIZE,
    ) -> None:
        """Create a machine, by default with a new address and its files in a host directory."""
        guest = nspawn.create(
            self.site.machines / name,
            nspawn.new_record(name),
            self.emulator,
            disk=self.release / "disk.raw",
            ssh_keys=[shell.make_key(self.site.ssh_key)],
            user_data=user_data,
            network=self.network,
            address=address,
            root_filesystem=root_filesystem,
            root_size=root_size,
        )
        wireguard.add(guest.directory / node.ROOT, self.site.cache, self.emulator)
        self.machines[name] = guest
        self.shells[name] = guest.shell(self.site.ssh_key)

    def start(self, name: str) -> None:
        """Power on a machine, without waiting for it."""
        self.machines[name].start(self.emulator, die_with_parent=True)

    def run(self, name: str, command: str, *, check: bool = True, timeout: float = 60) -> str:
        """Run a command on a machine."""
        return self.shells[name].run(command, check=check, timeout=timeout)

    def cut_power(self, name: str) -> None:
        """Power off a machine without a shutdown."""
        self.shells[name].close()
        self.machines[name].cut_power()

    def remove(self, name: str) -> None:
        """Power off a machine for good, as if it had burnt down."""
        self.shells.pop(name).close()
        self.machines.pop(name).remove()

    def stop(self) -> None:
        """Remove all machines, and stop the network."""
        for name in list(self.machines):
            self.remove(name)
        self.network.stop()


def create(site: Site, release: Path) -> Cluster:
    """Return a network for machines that run ``release``."""
    # SDKs of earlier releases have no ip(8).
    emulator = Emulator(sdk.latest(site.cache, "usr/bin/ip", print).path)
    names = (site.home / f"network-{number}" for number in itertools.count())
    directory = next(path for path in names if not path.exists())
    return Cluster(site, release, Network(directory, emulator), emulator)
