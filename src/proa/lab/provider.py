"""A provider that rents out servers, a Debian mirror, and an owner's laptop without apt."""

from __future__ import annotations

import contextlib
import shlex
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from proa.lab import hosting
from proa.lab.machines import cluster, rented
from proa.lab.services.mirror import Mirror
from proa.progress import Report
from proa.testbed import process
from proa.testbed.machines import shell
from proa.testbed.machines.machine import Machine
from proa.testbed.site import Site
from proa.wire.errors import UserError

FLEET = "my-fleet"
"""The fleet's directory on the laptop."""

_BOOT_SECONDS = 900


class Provider:
    """The running lab. Everything stops when ``stack`` is closed."""

    def __init__(self, site: Site, stack: contextlib.ExitStack, report: Report) -> None:
        self.site = site
        self.addresses: dict[str, str] = {}
        self.containers: dict[str, process.Process] = {}
        self.virtual_machines: dict[str, Machine] = {}
        self._stack = stack
        self._report = report
        self.machines = cluster.create(site, Path())
        stack.callback(self.machines.stop)
        self.mirror = stack.enter_context(Mirror(site.home / "mirror", site.cache))
        self.hosting = stack.enter_context(hosting.running(self.machines, report))
        self.laptop = self.hosting.workstation
        self.laptop.write(".ssh/id_ed25519.pub", shell.make_key(site.ssh_key))
        keygen = shutil.which("ssh-keygen") or "/usr/bin/ssh-keygen"
        (self.laptop.home / "bin/ssh-keygen").symlink_to(keygen)
        self.install_proa("-m", "proa.cli")

    def install_proa(self, *arguments: str, source: Path | None = None) -> None:
        """Let `proa` on the laptop run Python with these arguments. It finds only OpenSSH."""
        variables = "PATH=$HOME/bin PROA_CACHE=$HOME/cache"
        if source:
            variables += f" PYTHONPATH={shlex.quote(str(source))}"
        python = shlex.join([sys.executable, "-P", *arguments])
        self.laptop.write("bin/proa", f'#!/bin/sh\n{variables} exec {python} "$@"\n')

    def rent_container(self, name: str) -> str:
        """Start a Debian that builds at full speed, and return its address."""
        address = self.machines.network.new_address()
        self.containers[name] = rented.start_container(self.machines, name, address, self._report)
        self._stack.callback(process.stop, self.containers[name], grace=0)
        return self._hand_over(name, address)

    def rent_virtual_machine(self, name: str, memory_mib: int = 1024) -> str:
        """Start a Debian in QEMU, and return its address."""
        address = self.machines.network.new_address()
        server = rented.start_virtual_machine(
            self.machines, name, address, memory_mib, self._report
        )
        self.virtual_machines[name] = server
        self._stack.callback(server.cut_power)
        return self._hand_over(name, address)

    def _hand_over(self, name: str, address: str) -> str:
        self.addresses[name] = address
        login = f"ssh -oBatchMode=yes root@{address} hostname"
        self.wait_for(login, name, _BOOT_SECONDS, directory=".")
        return address

    def point(self, domain: str, name: str) -> None:
        """Point a domain to a server."""
        self.hosting.authority.set_records(domain, [self.addresses[name]])

    def run(self, command: str, directory: str = FLEET) -> subprocess.CompletedProcess[str]:
        """Run a shell command on the laptop."""
        pool = ThreadPoolExecutor(1)
        running = pool.submit(self.laptop.run, command, directory)
        pool.shutdown(wait=False)
        while wait([running], timeout=0.1).not_done:
            self.maintain_servers()
        return running.result()

    def maintain_servers(self) -> None:
        """Do the provider's work while a command runs."""
        for server in self.virtual_machines.values():
            server.power_cycle_if_hung()

    def wait_for(self, command: str, expected: str, seconds: float, directory: str = FLEET) -> str:
        """Repeat a command until it prints ``expected``, and return its output."""
        start = time.monotonic()
        while expected not in (output := self.run(command, directory).stdout):
            waited = time.monotonic() - start
            if waited > seconds:
                raise UserError(f"`{command}` does not print {expected!r}:\n{output}")
            time.sleep(min(1 + waited / 5, 30))  # each question slows an emulated machine
        return output
