"""In a fleet of two, a database starts after a boot unless it has gone to the other machine.

The tests share one fleet, and each begins where the previous one has ended.
"""

import json

import pytest

from proa.lab.machines import shop
from proa.lab.owner_files import DOMAIN
from proa.lab.services import backup_server
from proa.wire.fleet_map import WIREGUARD_PORT
from support import lab_fleet
from support.rescue import has_started_since_boot, machines_of, sql, wait_for

pytestmark = pytest.mark.machine

lab = lab_fleet.fixture("web-1", "web-2")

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
    site = lab.machines.site
    with backup_server.running(site.home / "backups", site.cache, print) as repository:
        shop.write(lab)
        lab.hosting.point(DOMAIN, ["web-1", "web-2"])
        lab.type(f"proa deploy db/compose.yaml web-1 --backup {repository}/db")
        lab.type(f"proa deploy shop/compose.yaml web-1 web-2 --domain {DOMAIN}")
        yield


def seconds_on_standby(lab, machine):
    ended = float(lab.on(machine, "stat -c %.3Y /run/proa/apps-standby.json"))
    ready = lab.on(machine, "systemctl show --timestamp=us+utc -P ActiveEnterTimestamp docker")
    return ended - float(lab.on(machine, f"date -d '{ready.strip()}' +%s.%N"))


def test_a_live_machine_is_emptied_without_a_failed_request(lab):
    for name in lab.addresses:
        shop.client(lab, [name]).wait()
    with shop.visitor(lab, ["web-1", "web-2"]) as writer:
        lab.type("proa machines empty web-1", "drop this copy", "web-1 is empty")
    print(writer)
    assert machines_of(lab) == {"db": ["web-2"], "shop": ["web-2"]}
    assert lab.on("web-1", "docker ps --format '{{.Names}}'").split() == ["proa-proxy"]
    assert not shop.lost(lab, writer, ["web-2"])
    assert not writer.failures
    lab.type("proa machines remove web-2", "no other machine runs db", status=14)


def test_a_reboot_hardly_waits_for_the_other_machine(lab):
    lab.type("proa apps remove shop")
    lab.reboot("web-2")
    wait_for(lab, "web-2", "db", "healthy")
    seconds = seconds_on_standby(lab, "web-2")
    print(f"the standby has ended {seconds:.1f} s after Docker was ready")
    assert seconds < 10


def test_a_broken_private_network_is_reported_and_has_a_way_out(lab):
    unit = "/etc/systemd/system/broken.service"
    lab.on("web-2", f"cat > {unit} <<'END'\n{BLOCKING_UNIT}END\nsystemctl enable broken")
    lab.reboot("web-2")
    try:
        row = wait_for(lab, "web-2", "db", "unhealthy")
        assert "web-1 is up, but does not answer in the private network" in row["problem"]
        lab.type("proa apps restart db", "--force", status=1)
        assert not has_started_since_boot(lab, "web-2", "db")
        lab.type("proa apps restart db --force")
    finally:
        lab.on("web-2", "systemctl disable broken; nft destroy table inet broken")


def test_it_starts_without_the_first_machine(lab):
    for name in lab.addresses:
        lab.cut_power(name)
    lab.power_on("web-2")
    try:
        wait_for(lab, "web-2", "db", "healthy")
        print(f"alone, the standby has ended after {seconds_on_standby(lab, 'web-2'):.1f} s")
    finally:
        lab.cut_power("web-2")
        for name in lab.addresses:
            lab.power_on(name, wait=False)


def test_it_starts_when_all_boot_at_once(lab):
    for name in lab.addresses:
        lab.wait_until_healthy(name)
    wait_for(lab, "web-2", "db", "healthy")
    assert not has_started_since_boot(lab, "web-1", "db")


def test_a_copy_that_has_run_behind_a_partition_stops_and_the_owner_hears_of_it(lab):
    sql(lab, "web-2", "create table on_web_2 ()")
    lab.type("proa apps backup db")
    try:
        lab.partition("web-2", "laptop")
        lab.type("proa machines empty web-2 --yes", "but it answers web-1", status=14)
        lab.partition("web-2")
        output = lab.type("proa machines empty web-2 --yes --json 2>/dev/null")
    finally:
        lab.heal()
    assert [(app["name"], app["action"]) for app in json.loads(output)["apps"]] == [
        ("db", "restore")
    ]
    assert sql(lab, "web-1", "select to_regclass('on_web_2')") == "on_web_2"  # not its old data
    lab.wait_for("proa status", "db may have accepted writes on web-2", 180)
    assert "db-postgres" not in lab.on("web-2", "docker ps")


def test_a_removed_machine_can_be_emptied_and_starts_nothing_when_it_returns(lab):
    lab.on("web-2", "docker volume rm db_data")  # a move would not replace its later writes
    lab.type("proa apps move db web-2 && proa apps backup db")
    lab.cut_power("web-2")
    lab.type("proa machines remove web-2", "proa machines empty web-2")
    lab.type("proa machines empty web-2 --yes", "The data of db is")
    assert machines_of(lab) == {"db": ["web-1"]}
    lab.power_on("web-2")
    wait_for(lab, "web-2", "db", "unhealthy")
    assert not has_started_since_boot(lab, "web-2", "db")
