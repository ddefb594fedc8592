"""Deploy ledgers to machines in systemd-nspawn, and reach them from the tests."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import yaml

from proa.lab.machines import cluster
from proa.lab.machines.cluster import Cluster
from proa.lab.services import ledger
from proa.testbed.machines.machine import free_port
from proa.testbed.site import Site
from support import apps

# The tests start the timer's service themselves.
_NO_TIMER = b"""
cd /etc/systemd/system && mkdir -p proa-apps-backup.timer.d
printf '[Timer]\\nOnCalendar=\\nOnActiveSec=1y\\n' > proa-apps-backup.timer.d/later.conf
systemctl daemon-reload && sync
"""


@dataclass
class Lab:
    """Machines, each with the images that it has been given."""

    machines: Cluster
    home: Path
    _providers: dict = field(default_factory=dict)

    def add(self, name: str, filesystem: str, *, size: int = 12 << 30, config: str = "") -> None:
        document = f"#cloud-config\n{config}"
        self.machines.add(name, document, root_filesystem=filesystem, root_size=size)
        self.machines.start(name)
        apps.wait_for_boot(self.machines, name)
        self.machines.shells[name].run("sudo sh -e", stdin=_NO_TIMER)

    def provider(self, name: str):
        if name not in self._providers:
            shell = self.machines.shells[name]
            self._providers[name] = ledger.on_machine(shell, self.machines.site.cache)
        return self._providers[name]

    def endpoint(self, machine: str, domain: str, port: int = 443) -> ledger.Endpoint:
        local = free_port()
        self.machines.network.forward(local, self.machines.machines[machine].address, port)
        return ledger.Endpoint(domain, local, tls=port == 443)

    def cut_power(self, name: str) -> None:
        """Cut the power of a machine, and wait until it has judged its next boot."""
        self.machines.cut_power(name)
        self.machines.start(name)
        apps.wait_for_boot(self.machines, name)

    @contextlib.contextmanager
    def shop(self, machine: str, name: str, store: str) -> Iterator[Shop]:
        """Yield a ledger that is not deployed yet. Afterwards, remove it with its data."""
        shop = Shop(self, machine, name, store)
        try:
            yield shop
        finally:
            shop.erase(machine)


class Shop(apps.Workstation):
    """A ledger with a domain, on one machine."""

    def __init__(self, lab: Lab, machine: str, name: str, store: str) -> None:
        super().__init__(lab.machines, lab.home / name)
        self.lab = lab
        self.machine = machine
        self.name = name
        self.store = store
        self.domain = f"{name}.localhost"
        self.server = lab.endpoint(machine, self.domain)
        self.client = ledger.Client(self.server)

    def project(self, **options: object) -> dict:
        return ledger.compose(self.store, self.lab.provider(self.machine), **options)

    def save(self, project: Mapping) -> None:
        self.directory.mkdir(exist_ok=True)
        (self.directory / "compose.yaml").write_text(yaml.safe_dump(dict(project)))

    def send(self, project: Mapping, *options: str, status: int = 0) -> str:
        """Deploy a project with the ledger's domain."""
        self.save(project)
        domain = () if "--no-domain" in options else ("--domain", self.domain)
        return self.deploy(self.machine, *domain, *options, status=status)

    def apps(self, action: str, *options: str, status: int = 0) -> str:
        return self.proa("apps", action, self.name, *options, status=status)

    def sudo(self, script: str, *, check: bool = True) -> str:
        shell = self.machines.shells[self.machine]
        return shell.run("sudo sh -e", stdin=script.encode(), check=check, timeout=600)

    def listed(self) -> dict:
        rows = json.loads(self.proa("apps", "--on", self.machine, "--json"))
        return next(row for row in rows if row["name"] == self.name)

    def erase(self, machine: str) -> None:
        script = (
            f"proactl apps remove {self.name}; rm -rf /var/lib/proa/apps/{self.name};"
            " docker volume prune --all --force"
        )
        if self.machines.machines[machine].is_running:
            self.run(machine, f"sudo sh -c '{script}'", check=False)


@contextlib.contextmanager
def running(site: Site, release: Path, home: Path) -> Iterator[Lab]:
    """Yield a lab without machines."""
    machines = cluster.create(site, release)
    try:
        yield Lab(machines, home)
    finally:
        machines.stop()
