"""The private network of a fleet. The tests run in order, on the same machines."""

import json
import time

import pytest

from proa.lab.machines import wireguard
from proa.machine.fleet import KEY, LINKS, MAP, NETDEV
from proa.machine.fleet.wireguard import MTU
from proa.testbed import up
from proa.testbed.machines import nspawn
from proa.wire.fleet_map import MAP_PORT, WIREGUARD_PORT
from support import lab_fleet

pytestmark = pytest.mark.machine
lab = lab_fleet.fixture("web-1")

BLOCK_UDP = f"""nft -f - <<END
table inet provider {{
    chain input {{
        type filter hook input priority -100
        udp dport {WIREGUARD_PORT} drop
    }}
}}
END"""
# An image that consists of the machine's own programs.
IN_CONTAINER = (
    "tar -C / -c lib lib64 bin | docker import - empty >/dev/null;"
    " docker run --rm -v /usr:/usr:ro empty"
)


def peers(lab, name):
    return json.loads(lab.on(name, f"cat {MAP}"))["machines"]


def reaches(lab, name, address, seconds=20):
    loop = f"until ping -c1 -W1 {address} >/dev/null; do sleep 0.5; done; echo yes"
    return "yes" in lab.on(name, f"timeout {seconds} sh -c '{loop}'", check=False)


def fetch_map(address):
    return f"timeout 5 bash -c 'cat < /dev/tcp/{address}/{MAP_PORT}'"


def wait_until(condition, seconds):
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end
        time.sleep(1)


def test_a_fleet_of_one_machine_has_no_private_network(lab):
    assert "private network" not in lab.type("proa deploy --dry-run")
    lab.on("web-1", f"! test -e {KEY} && ! test -e {NETDEV} && ! ip link show proa0")


def test_the_second_machine_is_connected_and_no_key_leaves_a_machine(lab):
    printed = lab.add("web-2")
    assert peers(lab, "web-1") == peers(lab, "web-2")
    address = peers(lab, "web-1")["web-2"]["address"]
    with lab.capturing() as packets:
        assert "public_key" in lab.on("web-1", fetch_map(address))
    assert packets
    assert not any(b"public_key" in packet for packet in packets)
    key = lab.on("web-1", f"cat {KEY}").strip()
    assert lab.on("web-1", f"stat -c '%a %U %G' {KEY}").strip() == "640 root systemd-network"
    assert key not in printed + lab.on("web-1", "journalctl --no-pager")
    assert lab.run(f"grep -rqF -- '{key}' ~").returncode != 0


def test_only_other_machines_get_the_map(lab):
    for name in ("web-1", "web-2"):
        address = peers(lab, "web-1")[name]["address"]
        assert "1 received" in lab.on("web-1", f"{IN_CONTAINER} ping -c1 {address}", timeout=120)
        asked = lab.on("web-1", f"{IN_CONTAINER} {fetch_map(address)} 2>&1", check=False)
        assert "refused" in asked
    show = f"exec 3<>/dev/tcp/{address}/22; ss -ti"
    assert f" mss:{MTU - 52} " in lab.on("web-1", f"{IN_CONTAINER} bash -c '{show}'")
    assert "public_key" not in lab.on("web-1", fetch_map(lab.addresses["web-2"]), check=False)


def test_etcd_would_be_no_place_for_the_map(lab):
    lab.on("web-2", "runuser -u nobody -- etcdctl put color green")
    lab.partition("web-1")
    try:
        assert "green" not in lab.on("web-2", "etcdctl get color", check=False)
    finally:
        lab.heal()


def test_a_closed_port_is_named_and_a_machine_that_was_off_catches_up(lab):
    lab.cut_power("web-2")
    address = lab.boot("web-3")
    lab.wait_until_healthy("web-3")
    lab.on("web-3", BLOCK_UDP)
    expected = ("web-2 has not got the fleet's map", f"Open UDP port {WIREGUARD_PORT}")
    lab.type(f"proa install core@{address} --yes web-3", *expected, status=16)
    lab.on("web-3", "nft delete table inet provider")
    lab.power_on("web-2")
    wait_until(lambda: "web-3" in peers(lab, "web-2"), 30)
    assert reaches(lab, "web-3", peers(lab, "web-2")["web-2"]["address"])
    lab.install("web-3")


def test_a_link_that_stays_broken_becomes_a_problem(lab):
    address = peers(lab, "web-1")["web-3"]["address"]
    lab.on("web-2", BLOCK_UDP.replace("udp", f"ip saddr {lab.addresses['web-3']} udp"))
    lab.on("web-2", "/usr/lib/proa/upkeep fleet")
    lab.on("web-2", f"grep web-3 {LINKS} && echo '{{\"web-3\": -1000}}' > {LINKS}")
    lab.on("web-2", "systemctl start --no-block proa-upkeep")
    lab.wait_for("proa why web-2", "the private network does not reach web-3", 120)
    lab.type("proa status", "web-2", status=4)
    lab.on("web-2", "nft delete table inet provider")
    assert reaches(lab, "web-2", address)


def test_a_removed_machine_loses_access_also_to_one_that_was_not_told(lab):
    known = peers(lab, "web-1")
    lab.laptop.run("cp -a my-fleet outdated").check_returncode()
    lab.partition("web-2", "laptop")
    lab.type("proa machines remove web-3", "web-2 has not got the fleet's map", status=None)
    lab.heal()
    assert not reaches(lab, "web-3", known["web-1"]["address"], 3)
    key = known["web-3"]["public_key"]
    show = f"{wireguard.DIRECTORY}/wg show proa0 peers"
    assert key not in lab.on("web-1", show)
    lab.on("web-2", "systemctl start --no-block proa-upkeep")
    wait_until(lambda: key not in lab.on("web-2", show), 100)
    lab.type("proa deploy", "web-3  was removed from the fleet", status=None, directory="outdated")
    assert peers(lab, "web-1")["web-3"]["is_removed"]
    for name in ("web-1", "web-2"):
        assert not lab.on(name, "systemctl --failed --no-legend").strip()


def test_a_copied_disk_does_not_use_the_key_of_its_original(lab):
    lab.cut_power("web-2")
    copy = nspawn.copy(lab.machines.machines["web-2"], "copy", {})
    lab.machines.machines["copy"] = copy
    lab.machines.shells["copy"] = copy.shell(lab.machines.site.ssh_key)
    lab.power_on("web-2", wait=False)
    up.wait_for_boot(lab.machines.machines["web-2"], lab.machines.shells["web-2"], print)
    lab.power_on("copy", wait=False)
    wait_until(lambda: list(copy.root.glob(f"{KEY[1:]}.of-*")), 90)
    assert not (copy.root / KEY[1:]).exists()
