"""A machine dies, is emptied, and returns: with PostgreSQL, restic and WireGuard.

The tests share one fleet, and each begins where the previous one has ended.
"""

import time

import pytest
import yaml

from proa.lab.machines import shop
from proa.lab.owner_files import DOMAIN
from proa.lab.provider import FLEET
from proa.lab.services import backup_server
from support import lab_fleet
from support.rescue import apps_on, has_started_since_boot, machines_of, sql, wait_for

pytestmark = pytest.mark.machine

lab = lab_fleet.fixture("web-1", "web-2", "web-3")


@pytest.fixture(scope="module", autouse=True)
def applications(lab):
    """On web-1: db with backups, notes without, a mailer with a job, and a copy of the shop."""
    site = lab.machines.site
    with backup_server.running(site.home / "backups", site.cache, print) as repository:
        shop.write(lab)
        db = yaml.safe_load((lab.laptop.home / FLEET / "db/compose.yaml").read_text())
        postgres = db["services"]["postgres"]
        postgres["restart"] = "always"
        idle = {
            "image": postgres["image"],
            "entrypoint": ["sleep", "infinity"],
            "init": True,
            "tmpfs": ["/var/lib/postgresql/data"],
        }
        documents = {
            "db": db,
            "notes": {"services": {"notes": {**idle, "volumes": ["./notes:/notes"]}}},
            "mailer": {
                "services": {"worker": idle, "mail": {**idle, "entrypoint": ["true"]}},
                "x-proa": {"schedule": {"mail": "0 3 * * *"}},
            },
        }
        for name, document in documents.items():
            lab.laptop.write(f"{FLEET}/{name}/compose.yaml", yaml.safe_dump(document))
        lab.hosting.point(DOMAIN, ["web-1", "web-2"])
        lab.type(f"proa deploy db/compose.yaml web-1 --backup {repository}/db")
        lab.type("proa deploy notes/compose.yaml web-1 && proa deploy mailer/compose.yaml web-1")
        lab.type(f"proa deploy shop/compose.yaml web-1 web-2 --domain {DOMAIN}")
        yield


def test_the_applications_of_a_dead_first_machine_are_restored_despite_an_interruption(lab):
    client = shop.client(lab, ["web-2"])
    client.wait()
    with shop.visitor(lab, ["web-2"]) as writer:
        time.sleep(2)
    lab.type("proa apps backup db")
    sql(lab, "web-1", "create table after_backup ()")
    lab.cut_power("web-1")
    empty = "proa machines empty web-1 --to web-2"
    before = machines_of(lab)
    plan = ("restore on web-2; the newest backup is", "stays: it has data", "drop this copy")
    lab.type(empty, *plan, "lose what was written", "add --yes", status=5)
    assert machines_of(lab) == before

    lab.laptop.write("log", "")
    lab.type(
        f"{empty} --yes > ~/log 2>&1 &"
        " until ssh core@" + lab.addresses["web-2"] + " sudo grep -qs restore /run/proa/apps-busy"
        " || ! kill -0 $!; do sleep 0.3; done; kill $!; wait $!; cat ~/log",
        "the same command continues",
    )
    assert machines_of(lab)["db"] == ["web-1"]
    records = f"{DOMAIN}. A {lab.addresses['web-2']}"
    lab.type(f"{empty} --yes", records, "Not finished: notes", status=1)
    moved = {name: ["web-2"] for name in ("db", "shop", "mailer")}
    assert machines_of(lab) == {**moved, "notes": ["web-1"]}
    client.wait()
    assert writer.ids()
    assert not shop.lost(lab, writer, ["web-2"])
    assert sql(lab, "web-2", "select to_regclass('after_backup')") == ""
    assert [job["name"] for job in apps_on(lab, "web-2")["mailer"]["jobs"]] == ["mail"]


def test_when_it_returns_it_starts_only_what_has_stayed(lab):
    lab.power_on("web-1")
    wait_for(lab, "web-1", "notes", "healthy")
    for app in ("db", "mailer", "shop"):
        row = wait_for(lab, "web-1", app, "moved")
        assert row["problem"].startswith("it has moved to web-2; its old data stays here")
    assert has_started_since_boot(lab, "web-1", "notes")
    assert not has_started_since_boot(lab, "web-1", "db")
    assert not has_started_since_boot(lab, "web-1", "mailer")
    assert "db-postgres" not in lab.on("web-1", "docker ps -a")
    assert lab.on("web-1", "ls /var/lib/docker/volumes/db_data/_data/PG_VERSION")
    for action in ("restart db --force", "rollback db --to 1", "backup db"):
        lab.type(f"proa apps {action} --on web-1", "it has moved to web-2", status=1)
    deploy = "proa deploy db/compose.yaml web-1"
    lab.type(deploy, "has moved to web-2 with its data", status=1)
    lab.type(f"{deploy} --allow second-database", "would start with old data", status=1)
    lab.wait_for("proa apps", "notes", 60)
    assert "db is down" not in lab.type("proa status", status=None)
    shop.client(lab, ["web-1"]).wait(20)  # it forwards
