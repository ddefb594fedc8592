"""A fleet survives the faults of its first machine. Each test needs the ones before it."""

import json

import pytest

from proa.lab import owner_files
from proa.lab.owner_files import wait_for_version
from proa.wire.tasks import Directory
from support import rented

pytestmark = pytest.mark.machine


@pytest.fixture(scope="module")
def lab(stage):
    with rented.running(stage.site) as provider:
        provider.type("proa init my-fleet", directory=".")
        owner_files.adapt(provider, check_seconds=20, health_seconds=90)
        for name in ("web-1", "web-2"):
            address = provider.rent_container(name)
            provider.type(f"proa install root@{address} --yes {name} --signing automatic")
        yield provider


def test_a_release_that_breaks_the_server_is_undone_with_its_database(lab):
    lab.type("proa backup proa.backup --no-releases")
    script = owner_files.PUBLISH_BROKEN_SERVER.encode()
    lab.machines.shells["web-1"].run("sudo sh -e", stdin=script, timeout=1200)
    lab.type("proa rollout start stable 1.0.9")
    lab.wait_for("proa rollout", "stopped", 900)
    lab.type("proa ssh web-1 journalctl -u proa-server -g Restored", "1.0.9 was rolled back")
    assert "1.0.9" not in lab.type("proa ssh web-2 proactl status | grep -v ^Last")


def test_the_owner_can_take_the_signing_key_back(lab):
    lab.type("cp -r . ../behind")
    lab.type("proa deploy --signing manual", "has the keys")
    lab.type("proa deploy", "this directory lacks", status=14, directory="behind")
    assert "builder.pem" not in lab.type(f"proa ssh web-1 sudo ls {Directory.AUTOPILOT_KEYS}")


def test_a_machine_whose_server_is_dead_updates_from_its_own_repository(lab):
    lab.machines.run("web-1", "sudo systemctl mask --runtime --now proa-server")
    lab.type("proa status", status=16)
    lab.type("proa deploy --rescue", "web-1 starts 1.1.0")
    wait_for_version(lab, "web-1", "1.1.0")
    lab.type("proa rollout start stable 1.1.0 --healthy-for 5s")
    wait_for_version(lab, "web-2", "1.1.0")


def test_a_lost_first_machine_is_replaced_from_an_old_backup(lab):
    lab.machines.remove("web-1")
    address = lab.rent_container("updates")
    lab.type("cp -r . ../outdated")
    command = f"proa install root@{address} --yes updates --restore proa.backup"
    lab.type(command, "web-1 gets no updates", "updates runs Proa 1.2.0, the update server")
    lab.type("proa machines remove web-1")
    wait_for_version(lab, "web-2", "1.2.0")
    machines = json.loads(lab.type("proa machines --json"))
    assert sorted(machine["alias"] for machine in machines) == ["updates", "web-2"]
    lab.type("proa deploy", "replaced the fleet's first machine", status=1, directory="outdated")


def test_another_name_for_the_first_machine_keeps_its_role(lab):
    lab.point("updates.example.org", "updates")
    lab.type("proa install root@updates.example.org", "updates runs Proa 1.2.0, the update server")


def test_all_keys_of_a_stolen_machine_can_be_replaced(lab):
    lab.type("proa keys rotate snapshot && proa keys rotate timestamp && proa deploy")
    lab.type("proa keys revoke-builder --keep && proa deploy --signing automatic")
    lab.type(f"proa ssh updates sudo ls {Directory.AUTOPILOT_KEYS}", "builder.pem")
    lab.type("proa autopilot run", "no updates")
    lab.wait_for("proa status", "Nothing is wrong", 300)
