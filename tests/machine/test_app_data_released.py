"""A machine of 0.3.0 with databases and their backups is updated, and then rolled back.

The tests share the machine, and each needs those before it.
"""

from dataclasses import dataclass, field

import pytest

from proa.lab import releases
from proa.lab.tours import actions
from proa.testbed import site
from support import released
from support.apps import ledgers, table
from support.apps.table import WEB

pytestmark = [pytest.mark.machine, pytest.mark.slow]

COMMIT = "74ae7d82"
OLD, NEW = released.VERSION, "1.0.0"
CONFIG = """\
coreos:
  update: {{group: alpha, server: "http://10.0.2.2:{port}/v1/update/", reboot-strategy: "off"}}
"""
STORES = {
    "mysql": "mysql",
    "mysql-random": "mysql",
    "mariadb-random": "mariadb",
    "postgresql-unnamed": "postgresql",
}
CONVERT = "SELECT CONVERT_TZ('2024-07-01 12:00:00', 'UTC', 'Europe/Berlin')"

each = pytest.mark.parametrize("name", STORES)


@dataclass
class Application:
    """A ledger, and for each version a backup that it has made, with the writes that are in it."""

    row: table.Row
    backups: dict = field(default_factory=dict)

    @property
    def shop(self):
        return self.row.shop

    def project(self, **options):
        project = self.shop.project(**options)
        database = project["services"]["db"]
        if self.shop.name.endswith("-random"):
            prefix = self.shop.store.upper()
            del database["environment"][f"{prefix}_ROOT_PASSWORD"]
            database["environment"][f"{prefix}_RANDOM_ROOT_PASSWORD"] = "1"
        if self.shop.name.endswith("-unnamed"):
            del database["volumes"], project["volumes"]
        return project

    def back_up(self, version):
        with self.row.writing() as writer:
            earlier = self.row.acknowledged | writer.ids()
            output = self.shop.apps("backup")
        assert writer.failures == []
        self.backups[version] = (output.split("is backed up as ")[1][:8], earlier)

    def restore(self, version):
        """Restore a backup in place, and check that it has replaced the data."""
        backup, acknowledged = self.backups[version]
        self.row.acknowledged = set(acknowledged)
        later = self.shop.client.add()
        self.shop.apps("restore", "--snapshot", backup, "--yes")
        self.row.assert_whole()
        assert later not in self.shop.client.entries()

    def assert_has_time_zones(self, machine):
        if self.shop.store != "postgresql":
            client = f"{self.shop.store} --skip-column-names --user=ledger"
            docker = f"sudo docker exec --env MYSQL_PWD=correct-horse {self.shop.name}-db-1"
            answer = self.shop.run(machine, f'{docker} {client} --execute="{CONVERT}"')
            assert answer == "2024-07-01 14:00:00"


@pytest.fixture(scope="module")
def lab(stage, release, tmp_path_factory):
    releases.make_keys(stage.site)
    image = released.release(released.OldSite(stage.site.home, stage.site.cache, COMMIT))
    for directory in (image, release):
        stage.site.proa("publish", directory, "--no-payloads")
    stage.site.proa("channel", "set", "alpha", OLD)
    port = site.server_port()
    log = stage.site.home / "server.log"
    stage.server = stage.site.serve(port=port, log=log, die_with_parent=True)
    with table.running(stage.site, image, tmp_path_factory.mktemp("workstation")) as lab:
        lab.add(WEB, "ext4", config=CONFIG.format(port=port))
        stage.machine, stage.shell = lab.machines.machines[WEB], lab.machines.shells[WEB]
        stage.run(actions.STOP_TIMER)
        lab.machines.release = release
        yield lab
        stage.machine = stage.shell = None


@pytest.fixture(scope="module")
def applications(lab):
    return {
        name: Application(table.Row(lab, ledgers.Shop(lab, WEB, name, store)))
        for name, store in STORES.items()
    }


@pytest.fixture(scope="module")
def empty_machine(lab):
    """Yield a new machine with this checkout. Each application is new to it."""
    with lab.empty_machine("empty", "xfs") as name:
        yield name


@pytest.fixture
def app(applications, name):
    return applications[name]


@pytest.fixture
def old_command(monkeypatch):
    """Let `proa` be the command of 0.3.0."""
    monkeypatch.setenv("PYTHONPATH", str(released.sources(COMMIT) / "src"))


@each
def test_the_old_release_deploys_and_backs_up(lab, app, old_command):
    app.shop.send(app.project(), "--backup", f"{lab.backups}/{app.shop.name}", "--timeout", "5m")
    assert "drill" not in app.shop.proa("apps", "--help")
    app.shop.client.wait()
    app.shop.client.fill(table.MEGABYTES)
    app.assert_has_time_zones(WEB)
    app.back_up(OLD)


def test_the_update_keeps_all_data(stage, applications):
    stage.site.proa("channel", "set", "alpha", NEW)
    stage.run("sudo proactl update", timeout=600)
    actions.reboot_into(stage, NEW)
    stage.run(actions.STOP_TIMER)
    for app in applications.values():
        app.row.assert_whole()


@each
def test_a_backup_of_the_old_release_passes_the_drill(app):
    assert app.backups[OLD][0] in table.assert_drill_passes(app.shop)


@each
def test_a_failed_migration_is_undone_with_its_data(app):
    app.row.fail_migration(app.project(schema=2, fault="crash"))


@each
def test_a_backup_of_the_old_release_restores_to_an_empty_machine(app, empty_machine):
    backup, acknowledged = app.backups[OLD]
    try:
        app.row.restore_elsewhere(empty_machine, acknowledged, "--snapshot", backup)
        app.assert_has_time_zones(empty_machine)
    finally:
        app.shop.erase(empty_machine)


@each
def test_a_backup_of_the_old_release_restores_in_place(app):
    app.restore(OLD)
    app.assert_has_time_zones(WEB)


@each
def test_the_new_release_deploys_and_backs_up(app):
    project = app.project()
    project["services"]["web"]["environment"]["DEPLOYED_BY"] = NEW
    with app.row.writing() as writer:
        app.shop.send(project)
    assert writer.failures == []
    app.back_up(NEW)
    app.row.assert_whole()


def test_a_rollback_of_the_system_keeps_all_data(stage, applications, old_command):
    stage.run("sudo proactl rollback")
    actions.reboot_into(stage, OLD)
    stage.run(actions.STOP_TIMER)
    for app in applications.values():
        app.row.assert_whole()
        assert app.shop.listed()["health"] == "healthy"


@each
def test_the_old_release_deploys_again(app, old_command):
    project = app.project()
    for service in project["services"].values():
        service["environment"]["DEPLOYED_BY"] = OLD
    assert "is good" in app.shop.send(project)
    app.row.assert_whole()


@each
def test_the_old_release_restores_a_backup_of_the_new_one(app, old_command):
    app.restore(NEW)
    app.assert_has_time_zones(WEB)
