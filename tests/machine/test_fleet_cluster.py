"""A fleet's cluster grows and shrinks with the fleet. Each test needs the ones before it."""

import pytest

from proa.testbed.machines import machine
from support import lab_fleet
from support.fleet_cluster import CONTAINER, problems, resolve_in_container, roles, write_hello

pytestmark = pytest.mark.machine

lab = lab_fleet.fixture("web-1")

UNITS = "systemctl is-active etcd proa-cluster"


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
