"""The kernel's WireGuard with systemd-networkd, in QEMU. Network namespaces are the other machines.

The tests run in order, on the same machine.
"""

import json
import shlex
import time
from dataclasses import replace

import pytest

from proa import paths
from proa.lab.machines import wireguard
from proa.lab.services import software
from proa.lab.tours import actions, tour
from proa.machine.fleet.store import WITHOUT_FLEET
from proa.testbed import up
from proa.wire import tasks
from proa.wire.fleet_map import MAP_PORT, WIREGUARD_PORT, FleetMap, Peer
from support import steps

pytestmark = pytest.mark.machine

OWN = "198.19.0.100"
# "nat" has an endpoint at which nothing answers, and only it knows the way to the other side.
NUMBERS = {"ipv4": 1, "ipv6": 2, "nat": 3}
ENDPOINTS = {"ipv4": "192.168.1.2", "ipv6": "fd00:2::2", "nat": "192.168.3.99"}
START_PEER = """
ip netns add {name}
ip link add to-{name} up type veth peer name eth0 netns {name}
ip address add 192.168.{number}.1/24 dev to-{name}
ip address add fd00:{number}::1/64 dev to-{name} nodad
ip netns exec {name} sh -e <<END
ip link set eth0 up
ip address add 192.168.{number}.2/24 dev eth0
ip address add fd00:{number}::2/64 dev eth0 nodad
ip link add wg0 type wireguard
/var/wg set wg0 listen-port {port} private-key /var/{name}.key \
    peer {key} allowed-ips {own} {way}
ip address add 198.19.0.{number}/16 dev wg0
ip link set wg0 up
END
"""


class Guest:
    def __init__(self, stage):
        self.stage = stage
        self.public_key = ""
        self.peers = {}

    def run(self, script, **options):
        return self.stage.run(f"sudo bash -ec {shlex.quote(script)}", **options).strip()

    def perform(self, task):
        command = f"sudo {tasks.PROGRAM} {tasks.VERSION}"
        output = self.stage.current()[1].run(command, stdin=tasks.dump(task), timeout=300)
        return tasks.follow(output.encode().splitlines(), "it", print)

    def merge(self, **peers):
        self.peers |= peers
        self.perform(tasks.MergeMap(FleetMap(machines=peers)))

    def new_key(self, name):
        return self.run(f"umask 077; /var/wg genkey | tee /var/{name}.key | /var/wg pubkey")

    def start_peer(self, name):
        way = f"endpoint 192.168.3.1:{WIREGUARD_PORT} persistent-keepalive 25" * (name == "nat")
        values = {"key": self.public_key, "own": OWN, "port": WIREGUARD_PORT, "way": way}
        self.run(START_PEER.format(name=name, number=NUMBERS[name], **values))

    def new_peer(self, name):
        key = self.new_key(name)
        self.start_peer(name)
        address = f"198.19.0.{NUMBERS[name]}"
        return Peer(address=address, public_key=key, endpoints=(ENDPOINTS[name],))

    def silent(self, *names, seconds=40):
        return self.perform(tasks.CheckPeers(names, seconds)).split()

    def longest_gap(self, name, action):
        """Return for how many seconds a peer's pings get no answer during an action."""
        ping = f"ip netns exec {name} ping -Di 0.05 {OWN}"
        self.run(f"systemd-run -qu pings -p StandardOutput=truncate:/run/pings {ping}")
        self.run("until grep -qs 'bytes from' /run/pings; do sleep 0.2; done")
        action()
        assert not self.silent(name)
        self.run("sleep 2; systemctl stop pings")
        lines = [
            line
            for line in self.run("cat /run/pings; rm /run/pings").splitlines()
            if "bytes from" in line
        ]
        numbers = [int(line.partition("icmp_seq=")[2].split()[0]) for line in lines]
        times = [float(line[1:].partition("]")[0]) for line in lines]
        gaps = [
            times[i] - times[i - 1] for i in range(1, len(lines)) if numbers[i] > numbers[i - 1] + 1
        ]
        return max(gaps, default=0)


@pytest.fixture(scope="module")
def guest():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for name in ("build-1.0.0", "boot-1.0.0"):
            steps.check(stage, steps.UPDATES[name])
        wg = software.ensure(stage.site.cache, wireguard.SOFTWARE, print).path / "usr/bin/wg"
        stage.current()[1].run("sudo install /dev/stdin /var/wg", stdin=wg.read_bytes())
        yield Guest(stage)
        print(stage.run("sudo journalctl -n 80 -u systemd-networkd -u 'proa-fleet*'"))


def test_networkd_creates_the_interface_and_one_side_may_be_behind_nat(guest):
    guest.public_key = guest.perform(tasks.CreateKey())
    endpoints = ("192.168.1.1", "fd00:2::1")
    own = Peer(address=OWN, public_key=guest.public_key, endpoints=endpoints)
    guest.merge(**{WITHOUT_FLEET: own}, **{name: guest.new_peer(name) for name in NUMBERS})
    assert guest.run("/var/wg show proa0 public-key") == guest.public_key
    assert not guest.silent(*NUMBERS)
    sent = guest.run(f"ip netns exec ipv6 bash -c 'cat < /dev/tcp/{OWN}/{MAP_PORT}'")
    assert json.loads(sent)["machines"].keys() == guest.peers.keys()


def test_replacing_and_removing_a_peer_loses_no_packet_of_another(guest):
    def change():
        old = guest.peers["ipv4"]
        guest.merge(ipv4=replace(old, serial=2, public_key=guest.new_key("ipv4")))
        assert guest.silent("ipv4", seconds=2)
        guest.run("ip netns exec ipv4 /var/wg set wg0 private-key /var/ipv4.key")
        assert not guest.silent("ipv4")
        guest.merge(ipv6=replace(guest.peers["ipv6"], serial=2, is_removed=True))

    assert guest.longest_gap("nat", change) == 0
    assert "0 received" in guest.run(f"ip netns exec ipv6 ping -c1 -w2 {OWN}", check=False)


@pytest.mark.parametrize("name", ["ipv4", "nat"])
def test_the_sessions_return_after_a_restart_of_networkd(guest, name):
    gap = guest.longest_gap(name, lambda: guest.run("systemctl restart systemd-networkd; sleep 5"))
    print(f"{name} got no answer for {gap:.1f} s")
    assert gap < 30


def test_no_packet_for_the_private_network_leaves_by_another_interface(guest):
    guest.run("ip route add 198.19.0.1/32 via 192.168.1.2")
    try:
        counters = json.loads(guest.run("ip netns exec ipv4 nstat -aj IcmpInEchos"))["kernel"]
        guest.run("ping -c1 -w2 198.19.0.1", check=False)
        assert (
            json.loads(guest.run("ip netns exec ipv4 nstat -aj IcmpInEchos"))["kernel"] == counters
        )
    finally:
        guest.run("ip route delete 198.19.0.1/32")


def test_a_reboot_keeps_the_peers_and_the_machine_is_healthy_without_them(guest):
    up.wait_for_health_check(*guest.stage.current(), print, not_boot=actions.reboot(guest.stage))
    keys = {
        peer.public_key for peer in FleetMap(machines=guest.peers).others(WITHOUT_FLEET).values()
    }
    assert set(guest.run("/var/wg show proa0 peers").split()) == keys
    assert not guest.run("systemctl --failed --no-legend")
    for name in ("ipv4", "nat"):
        guest.start_peer(name)
    assert not guest.silent("ipv4", "nat")
    end = time.monotonic() + 60
    while not guest.run(
        f"ip netns exec nat bash -c 'cat < /dev/tcp/{OWN}/{MAP_PORT}'", check=False
    ).startswith("{"):
        assert time.monotonic() < end
