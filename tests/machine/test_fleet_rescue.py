"""A machine dies, is emptied, and returns: with PostgreSQL, restic and WireGuard.

The tests share one fleet, and each begins where the previous one has ended.
"""

import json
import time

import pytest
import yaml

from proa.lab.machines import shop
from proa.lab.owner_files import DOMAIN
from proa.lab.provider import FLEET
from proa.lab.services import backup_server
from proa.wire.fleet_map import WIREGUARD_PORT
from support import lab_fleet

pytestmark = pytest.mark.machine

lab = lab_fleet.fixture("web-1", "web-2", "web-3")

BLOCKING_UNIT = f"""\
[Unit]
Before=network-pre.target
Wants=network-pre.target
[Service]
Type=oneshot
ExecStart=nft 'table inet broken {{ chain input {{ type filter hook input priority -50; \
udp dport {WIREGUARD_PORT} drop; }}; }}'
[Install]
WantedBy=multi-user.target
"""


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


def sql(lab, machine, statement):
    command = f'docker exec db-postgres-1 psql -U ledger -Atc "{statement}"'
    return lab.on(machine, command).strip()


def apps_on(lab, machine):
    return {row["name"]: row for row in json.loads(lab.on(machine, "proactl apps --json"))}


def wait_for(lab, machine, app, health, seconds=90):
    end = time.monotonic() + seconds
    while (row := apps_on(lab, machine)[app])["health"] != health:
        assert time.monotonic() < end, row
        time.sleep(1)
    return row


def machines_of(lab):
    fleet = json.loads((lab.laptop.home / FLEET / "proa-fleet.json").read_text())
    return {name: app["machines"] for name, app in fleet["apps"].items()}


def has_started_since_boot(lab, machine, app):
    events = (
        "docker events --since 1h --until 0s -f event=start --format '{{.Actor.Attributes.name}}'"
    )
    return any(name.startswith(f"{app}-") for name in lab.on(machine, events).split())


def seconds_on_standby(lab, machine):
    ended = float(lab.on(machine, "stat -c %.3Y /run/proa/apps-standby.json"))
    ready = lab.on(machine, "systemctl show --timestamp=us+utc -P ActiveEnterTimestamp docker")
    return ended - float(lab.on(machine, f"date -d '{ready.strip()}' +%s.%N"))


def test_a_reboot_hardly_waits_for_the_other_machines(lab):
    lab.reboot("web-1")
    assert {row["health"] for row in apps_on(lab, "web-1").values()} <= {"healthy", "starting"}
    seconds = seconds_on_standby(lab, "web-1")
    print(f"the standby has ended {seconds:.1f} s after Docker was ready")
    assert seconds < 10


def test_a_machine_that_the_others_reach_is_neither_restored_nor_removed(lab):
    lab.type("proa machines empty web-1", "--to with one of these: web-2, web-3", status=2)
    lab.type("proa machines empty web-9 --to web-2", "has no machine web-9", status=7)
    lab.partition("web-1", "laptop")
    lab.type("proa machines empty web-1 --to web-2 --yes", "it answers web-2, web-3", status=14)
    lab.heal()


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


def test_applications_start_when_all_boot_at_once_and_when_all_others_are_dead(lab):
    for name in lab.addresses:
        lab.cut_power(name)
    lab.power_on("web-2")
    wait_for(lab, "web-2", "db", "healthy")
    print(f"alone, the standby has ended after {seconds_on_standby(lab, 'web-2'):.1f} s")
    lab.cut_power("web-2")
    for name in lab.addresses:
        lab.power_on(name, wait=False)
    for name in lab.addresses:
        lab.wait_until_healthy(name)
    wait_for(lab, "web-2", "db", "healthy")
    assert not has_started_since_boot(lab, "web-1", "db")


def test_a_broken_private_network_is_reported_and_has_a_way_out(lab):
    unit = "/etc/systemd/system/broken.service"
    lab.on("web-2", f"cat > {unit} <<'END'\n{BLOCKING_UNIT}END\nsystemctl enable broken")
    lab.reboot("web-2")
    row = wait_for(lab, "web-2", "db", "unhealthy")
    assert "is up, but does not answer in the private network" in row["problem"]
    lab.type("proa apps restart db", "--force", status=1)
    assert not has_started_since_boot(lab, "web-2", "db")
    lab.type("proa apps restart db --force")
    assert apps_on(lab, "web-2")["mailer"]["health"] == "unhealthy"
    lab.on("web-2", "systemctl disable broken; nft delete table inet broken")
    wait_for(lab, "web-2", "mailer", "healthy")


def test_a_copy_that_has_run_behind_a_partition_stops_and_the_owner_hears_of_it(lab):
    lab.type("proa apps backup db")
    lab.partition("web-2", "web-1", "web-3", "laptop")
    output = lab.type("proa machines empty web-2 --to web-1 --yes --json 2>/dev/null")
    assert {app["name"]: app["action"] for app in json.loads(output)["apps"]} == {
        "db": "restore",
        "mailer": "deploy",
        "shop": "deploy",
    }
    assert sql(lab, "web-1", "select to_regclass('after_backup')") == ""  # not its own old data
    lab.heal()
    row = wait_for(lab, "web-2", "db", "moved", 120)
    lab.wait_for("proa status", "db may have accepted writes on web-2", 150)
    assert "db-postgres" not in lab.on("web-2", "docker ps"), row


def test_a_live_machine_is_emptied_without_a_failed_request(lab):
    lab.hosting.point(DOMAIN, ["web-1", "web-3"])
    lab.type("proa deploy shop/compose.yaml web-1 web-3")
    for name in ("web-1", "web-3"):
        shop.client(lab, [name]).wait()
    with shop.visitor(lab, ["web-1", "web-3"]) as writer:
        lab.type("proa machines empty web-1 --to web-3", "drop this copy", "web-1 is empty")
    assert not writer.failures
    assert not shop.lost(lab, writer, ["web-3"])
    assert set(map(tuple, machines_of(lab).values())) == {("web-3",)}
    assert lab.on("web-1", "docker ps --format '{{.Names}}'").split() == ["proa-proxy"]


def test_a_removed_machine_can_be_emptied_and_starts_nothing_when_it_returns(lab):
    lab.type("proa apps backup db")
    lab.type("proa machines remove web-3", "no other machine runs db", status=14)
    lab.cut_power("web-3")
    lab.type("proa machines remove web-3", "proa machines empty web-3")
    lab.type("proa machines empty web-3 --to web-2 --yes", "The data of db is", status=1)
    assert machines_of(lab)["db"] == ["web-2"]
    lab.power_on("web-3")
    wait_for(lab, "web-3", "db", "unhealthy")
    assert not has_started_since_boot(lab, "web-3", "db")
