"""The cells of the table of data tests. A row is one ledger, and its cells continue one another."""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import yaml

from proa.lab.machines import cluster
from proa.lab.services import backup_server, ledger, registry
from proa.lab.services.registry import Registry
from proa.testbed.site import Site
from support.apps import ledgers

WEB = "web-1"
MEGABYTES = 5
MIGRATED = "the data has schema 2"


@dataclass(kw_only=True)
class Lab(ledgers.Lab):
    """Machines that pull their images from a registry, and a server for their backups."""

    registry: Registry
    backups: str

    def __post_init__(self) -> None:
        self._provide = ledger.in_registry(self.registry)

    def add(self, name: str, filesystem: str, *, size: int = 12 << 30, config: str = "") -> None:
        trust = yaml.safe_dump({"ca_certs": {"trusted": [self.registry.certificate.read_text()]}})
        super().add(name, filesystem, size=size, config=trust + config)

    def provider(self, name: str):
        return self._provide

    @contextlib.contextmanager
    def empty_machine(self, name: str, filesystem: str) -> Iterator[str]:
        self.add(name, filesystem)
        try:
            yield name
        finally:
            self.machines.remove(name)


@contextlib.contextmanager
def running(site: Site, release: Path, home: Path) -> Iterator[Lab]:
    """Yield a lab without machines."""
    services = Path(tempfile.mkdtemp(prefix="services-", dir=site.home))
    with (
        registry.running(services / "registry", site.cache, print) as images,
        backup_server.running(services / "backups", site.cache, print) as backups,
    ):
        machines = cluster.create(site, release)
        try:
            yield Lab(machines, home, registry=images, backups=backups)
        finally:
            machines.stop()


def assert_whole(client: ledger.Client, acknowledged: set[int]) -> None:
    """Check that a ledger has schema 1, passes its store's own check, and has lost nothing."""
    client.wait()
    report = client.check()
    assert (report["schema"], report["megabytes"]) == (1, MEGABYTES), report
    lost = acknowledged - client.entries()
    assert acknowledged, "no write was acknowledged"
    assert not lost, f"{len(lost)} of {len(acknowledged)} writes are lost: {sorted(lost)[:5]}"


def assert_drill_passes(shop: ledgers.Shop) -> str:
    """Check that the newest backup passes a drill which leaves nothing out. Return the output."""
    output = shop.apps("drill", "--on", shop.machine)
    row = shop.listed()
    assert (row["drill"]["omitted"], row["drill_problem"]) == ("", ""), row
    return output


@dataclass
class Row:
    """A deployed ledger, and all writes that it has acknowledged."""

    lab: Lab
    shop: ledgers.Shop
    filesystem: str = ""
    acknowledged: set[int] = field(default_factory=set)

    @contextlib.contextmanager
    def writing(self) -> Iterator[ledger.Writer]:
        writer = ledger.Writer(self.shop.server)
        try:
            with writer:
                time.sleep(1)
                yield writer
        finally:
            print(writer)
            self.acknowledged |= writer.ids()

    def assert_whole(self) -> None:
        assert_whole(self.shop.client, self.acknowledged)

    def restore_elsewhere(self, machine: str, acknowledged: set[int], *options: str) -> None:
        """Restore the ledger on a machine that has never had it, and check it there."""
        self.shop.apps("restore", "--on", machine, *options)
        client = ledger.Client(self.lab.endpoint(machine, self.shop.domain))
        assert_whole(client, acknowledged)
        client.add()

    def fail_migration(self, project: dict) -> None:
        """Deploy a project that migrates the data and then fails. No request may fail."""
        revision = self.shop.listed()["revision"]
        with self.writing() as writer:
            output = self.shop.send(project, status=4)
        assert MIGRATED in output, output
        assert f"is back at revision {revision}, with its data" in output, output
        assert writer.failures == [], writer.failures
        self.assert_whole()


@contextlib.contextmanager
def row(lab: Lab, store: str, filesystem: str) -> Iterator[Row]:
    """Yield a ledger that runs on the first machine, with backups."""
    with lab.shop(WEB, f"{store}-{filesystem}", store) as shop:
        actual = shop.sudo("findmnt --noheadings --output FSTYPE --target /var/lib")
        assert actual == filesystem, actual
        shop.send(shop.project(), "--backup", f"{lab.backups}/{shop.name}")
        shop.client.wait()
        shop.client.fill(MEGABYTES)
        yield Row(lab, shop, filesystem)


def back_up_and_restore(row: Row) -> None:
    with row.writing() as writer:
        began = time.monotonic()
        row.shop.apps("backup")
    assert writer.failures == [], writer.failures
    assert_drill_passes(row.shop)
    row.assert_whole()
    with row.lab.empty_machine("empty", row.filesystem) as machine:
        row.restore_elsewhere(machine, writer.ids(before=began))


def fail_migration(row: Row) -> None:
    row.fail_migration(row.shop.project(schema=2, fault="crash"))


def cut_power_after_migration(row: Row) -> None:
    """Requests fail while the machine is off. The writer goes on until the ledger is back."""
    shop = row.shop
    shop.save(shop.project(schema=2, fault="hang"))
    logs = f"docker logs {shop.name}-web-1 2>&1 | grep -q '{MIGRATED}'"
    with row.writing() as writer, shop.start("deploy", "compose.yaml", WEB) as deploy:
        try:
            shop.sudo(f'timeout 120 sh -c "until {logs}; do sleep 0.2; done"')
            assert deploy.poll() is None, deploy.stdout.read()
            assert writer.failures == [], writer.failures
            row.lab.cut_power(WEB)
        finally:
            deploy.kill()
        shop.client.wait()
    row.acknowledged.add(shop.client.add())
    row.assert_whole()
    listed = shop.listed()
    assert (listed["revision"], listed["health"]) == (1, "healthy"), listed
    assert "the deployment was interrupted" in shop.apps("history")


class Table:
    """The whole table. A subclass names the file system."""

    filesystem: str

    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls, site, release, tmp_path_factory):
        with running(site, release, tmp_path_factory.mktemp("workstation")) as lab:
            lab.add(WEB, cls.filesystem)
            yield lab

    @pytest.fixture(scope="class", params=ledger.STORES)
    @classmethod
    def store(cls, lab, request):
        with row(lab, request.param, cls.filesystem) as store:
            yield store

    def test_a_backup_under_writes_passes_the_drill_and_restores_to_an_empty_machine(self, store):
        back_up_and_restore(store)

    def test_a_failed_migration_is_undone_with_its_data(self, store):
        fail_migration(store)

    def test_a_migration_is_undone_after_a_power_cut(self, store):
        cut_power_after_migration(store)
