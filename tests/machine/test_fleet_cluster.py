"""A fleet's cluster grows and shrinks with the fleet. Each test needs the ones before it."""

import json
import shlex
from datetime import UTC, datetime, timedelta

import pytest

from proa.machine.system.etcd_settings import CERTIFICATE
from proa.server.cluster import authority
from proa.server.model import Authority
from proa.testbed.machines import machine
from support import lab_fleet
from support.fleet_cluster import CONTAINER, problems, resolve_in_container, roles, write_hello

pytestmark = pytest.mark.machine

lab = lab_fleet.fixture("web-1")

UNITS = "systemctl is-active etcd proa-cluster"
READ_CLUSTER = """
import json, sqlite3
query = "SELECT certificate, key, m.name, address, public_key FROM cluster, cluster_machine m"
database = sqlite3.connect("file:/var/lib/proa-server/server.db?mode=ro", uri=True)
print(json.dumps(database.execute(query).fetchall()))
"""


def test_one_machine_runs_nothing_of_a_cluster(lab):
    assert lab.on("web-1", UNITS, check=False).split() == ["inactive", "inactive"]
    write_hello(lab)
    lab.type("proa deploy hello/compose.yaml web-1")


def test_the_second_machine_makes_a_cluster_in_the_private_network(lab):
    assert "Adding web-2 to the cluster" in lab.add("web-2")
    assert roles(lab, "web-2") == ({"web-1"}, {"web-2"})
    assert lab.addresses["web-1"] not in lab.on("web-1", "ss -Hltn 'sport = 2379 or sport = 2380'")
    lab.wait_for("proa ssh web-2 etcdctl put greeting hello", "OK", 30)
    lab.type("proa deploy --dry-run", "Nothing has changed.")


def test_a_container_from_before_finds_a_service_by_name(lab):
    run = "docker run -d --name named --label proa.service=named -p 8081:8080"
    lab.on("web-2", f"{run} {write_hello(lab)}", timeout=180)
    lab.wait_for("proa ssh web-1 'curl -sI named.service.internal:8081'", "HTTP/1", 60)
    assert resolve_in_container(lab, "web-1", "named.service.internal").startswith("198.19.")


def test_no_reboot_takes_down_the_last_healthy_copy(lab):
    lab.type("proa deploy hello/compose.yaml web-1 web-2")
    lab.on("web-2", f"docker stop {CONTAINER}")
    presence = "proa ssh web-1 etcdctl get /proa/machines/web-2"
    lab.wait_for(presence, '"healthy_apps": []', 120)
    boot = machine.boot_id(lab.machines.shells["web-1"])
    lab.on("web-1", "proactl reboot")
    lab.wait_for("proa ssh web-1 proactl status", "no other copy of hello is healthy", 60)
    lab.on("web-2", f"docker start {CONTAINER}")
    lab.wait_until_healthy("web-1", not_boot=boot)
    lab.wait_for("proa ssh web-2 'etcdctl get --prefix /proa/reboots/ | wc -l'", "0", 90)
    assert problems(lab) == []


def test_the_third_machine_brings_three_members(lab):
    lab.add("web-3")
    assert roles(lab, "web-3") == ({"web-1", "web-2", "web-3"}, set())
    assert problems(lab) == []


def expire_certificates(lab):
    """Give each machine the certificate that it would have got eight days ago."""
    rows = json.loads(lab.on("web-1", f"python3 -c {shlex.quote(READ_CLUSTER)}"))
    then = datetime.now(UTC) - timedelta(days=8)
    for certificate, key, name, address, public_key in rows:
        old = authority.issue(Authority(certificate, key), public_key, name, address, then)
        lab.on(name, f"echo '{old}' > {CERTIFICATE}; touch -d '8 days ago' {CERTIFICATE}; sync")


def test_the_cluster_returns_with_a_first_machine_that_was_down_for_eight_days(lab):
    expire_certificates(lab)
    lab.cut_power("web-1")
    for name in ("web-2", "web-3"):
        lab.on(name, "systemctl restart --no-block etcd proa-cluster")
    assert lab.run("proa ssh web-2 proactl cluster status").returncode
    lab.power_on("web-1")
    for name in ("web-1", "web-2", "web-3"):
        lab.wait_for(f"proa ssh {name} proactl cluster status", "3 members, healthy", 120)
    lab.wait_for("proa status | grep -ci cluster", "0", 60)


def test_a_dead_member_is_removed_with_its_turn_and_two_machines_keep_one_member(lab):
    lab.on("web-3", "locksmithctl lock")
    lab.cut_power("web-3")
    lab.type("proa machines remove web-3")
    assert roles(lab, "web-1") == ({"web-1"}, {"web-2"})
    assert lab.on("web-1", "etcdctl get --prefix /proa/reboots/started/").strip() == ""
    lab.wait_for("proa ssh web-2 etcdctl get greeting", "hello", 60)
    assert lab.on("web-2", "systemctl --failed --no-legend").strip() == ""
    assert problems(lab) == []


def test_the_last_machine_keeps_the_cluster_while_the_owner_uses_it(lab):
    lab.type("proa machines remove web-2")
    assert lab.on("web-2", UNITS, check=False).split() == ["inactive", "inactive"]
    assert roles(lab, "web-1") == ({"web-1"}, set())
    assert "hello" in lab.on("web-1", "etcdctl get greeting")


def test_the_last_machine_leaves_an_unused_cluster_and_reboots_by_itself(lab):
    lab.on("web-1", "etcdctl del greeting")
    lab.wait_for("proa ssh web-1 'etcdctl get --prefix /proa/services/ | wc -l'", "0", 30)
    lab.type("proa deploy", "the end of the cluster")
    boot = machine.boot_id(lab.machines.shells["web-1"])
    lab.on("web-1", "proactl reboot", check=False)
    lab.wait_until_healthy("web-1", not_boot=boot)
    assert lab.on("web-1", UNITS, check=False).split() == ["inactive", "inactive"]
    lab.wait_for("proa ssh web-1 'curl -s localhost:8080'", "one", 60)
    lab.hosting.point("example.org", ["web-1"])
    assert resolve_in_container(lab, "web-1", "example.org") == lab.addresses["web-1"]
    assert problems(lab) == []
