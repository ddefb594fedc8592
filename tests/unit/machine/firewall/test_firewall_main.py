"""The firewall follows the machine's documents, sshd, logins, tunnels and cluster."""

import errno
import json
from dataclasses import replace

import pytest

from proa.machine import firewall
from proa.machine.cluster.tasks import firewall as task
from proa.machine.firewall import host, main
from proa.machine.system.disk import Files
from proa.machine.system.errors import MachineError
from proa.machine.system.firewall import CLUSTER_PEERS, is_closed, read_state
from proa.machine.system.machine import Completed, System

SOCKETS = """\
LISTEN 0      128          0.0.0.0:2200      0.0.0.0:*    users:(("sshd",pid=71,fd=6))
LISTEN 0      128             [::]:2201         [::]:*    users:(("sshd",pid=71,fd=7))
LISTEN 0      128          0.0.0.0:2300      0.0.0.0:*    users:(("sshd",pid=710,fd=3))
"""
SOCKET_UNIT = "Listen=[::]:2222 (Stream)\nActiveState=inactive\nUnitFileState={}\n"


class Host:
    """A directory for a machine. ``answers`` are for the commands that contain their keys."""

    def __init__(self, root):
        self.system = System(root, run=self._run)
        self.answers = {"sshd -G": "port 22\nlistenaddress [::]:22\n", "link show": "[]"}
        self.failing = set()
        self.loaded = ""

    def _run(self, command, _timeout):
        line = " ".join(command)
        if command[0] in self.failing:
            return Completed(1, "failed")
        if line.startswith("nft -f"):
            self.loaded = self.system.text("/run/proa/firewall.nft")
        return Completed(0, next((text for key, text in self.answers.items() if key in line), ""))

    def write(self, path, text):
        self.system.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.system.path(path).write_text(text)

    def update(self, **lists):
        for document, text in lists.items():
            self.write(f"/etc/proa/firewall/{document}", text)
        main.update(self.system)
        return read_state(self.system).summary


@pytest.fixture
def machine(tmp_path):
    return Host(tmp_path)


def test_the_lists_of_all_documents_add_up(machine):
    summary = machine.update(boot="80\n", group="# comment\n443\n80\n53/udp\nnonsense\n")
    assert summary == "open: 22, 53/udp, 80, 443"


def test_a_port_is_closed_unless_everyone_may_connect(machine):
    assert not is_closed(machine.system, 80)
    machine.update(boot="80\n443 from 10.0.0.0/8\n8000-8100/udp\nall on wg0\n")
    assert [port for port in (22, 80, 443, 8050) if is_closed(machine.system, port)] == [443, 8050]
    assert not is_closed(machine.system, 8050, "udp")


def test_without_a_list_nothing_of_the_firewall_remains(machine):
    machine.update(boot="")
    machine.system.path("/etc/proa/firewall/boot").unlink()
    main.update(machine.system)
    assert machine.loaded.endswith("delete table inet proa-firewall")
    assert firewall.status(machine.system) == (None, [])
    for top in ("/etc", "/var"):
        assert all(path.is_dir() for path in machine.system.path(top).rglob("*"))


@pytest.mark.parametrize(
    ("answers", "ports"),
    [
        ({"sshd -G": "port 22\nlistenaddress 10.0.0.5:2022\n"}, {2022}),
        ({"ssh.socket": SOCKET_UNIT.format("enabled")}, {22, 2222}),
        ({"ssh.socket": SOCKET_UNIT.format("disabled")}, {22}),
        ({"ssh.service": "MainPID=71\n", "ss -H": SOCKETS}, {22, 2200, 2201}),
    ],
)
def test_the_ports_of_sshd_are_found_wherever_they_are_set(machine, answers, ports):
    machine.answers |= answers
    assert host.ssh_ports(machine.system) == ports


def test_a_mistake_in_the_settings_of_sshd_keeps_its_port_open(machine):
    machine.answers["sshd -G"] = "listenaddress [::]:2222\n"
    machine.update(boot="")
    machine.failing.add("/usr/sbin/sshd")
    assert machine.update() == "open: 2222"


@pytest.mark.parametrize(
    ("logged", "interface", "restricted"),
    [
        ("Accepted publickey for core from 10.0.0.7 port 50000 ssh2: ED25519", "eth0", True),
        ("Accepted publickey for core from 10.0.0.7 port 50000 ssh2: ED25519", "lo", False),
        ("Invalid user Accepted x for y from 10.0.0.7 port 1 from 192.0.2.1 port 2", "eth0", False),
    ],
)
def test_only_a_login_from_another_machine_restricts_ssh(machine, logged, interface, restricted):
    machine.answers |= {"journalctl": logged, "route get": f"10.0.0.7 dev {interface} uid 0"}
    machine.update(boot="22 from 10.0.0.0/8")
    assert is_closed(machine.system, 22) == restricted
    assert bool(firewall.status(machine.system)[1]) != restricted


def test_the_cluster_and_wireguard_need_not_be_listed(machine):
    machine.write("/etc/proa/cluster.conf", "")
    machine.write(CLUSTER_PEERS, task.describe([9100, 99999], ["10.0.0.7"]))
    machine.write("/etc/wireguard/wg0.conf", "[Interface]\nListenPort = 51820\n#ListenPort = 1\n")
    machine.write("/run/systemd/network/wg1.netdev", "[WireGuard]\nListenPort=51821\n")
    expected = "open: 22, 2379-2380, 51820/udp, 51821/udp, 9100 from the cluster"
    assert machine.update(boot="") == expected


def test_a_machine_of_the_cluster_keeps_its_access_during_a_short_absence():
    recent = task.Recent()
    recent.update(["a", "b"], 0)
    assert recent.update(["a"], task.GRACE_SECONDS - 1) == ["a", "b"]
    assert recent.update(["a"], task.GRACE_SECONDS) == ["a"]


def test_bridges_with_a_network_card_are_uplinks(machine):
    machine.write("/etc/systemd/network/eth0.network", "[Network]\nBridge=br-lan\n")
    links = [
        {"master": "br-wan", "linkinfo": {"info_slave_kind": "bridge"}},
        {"master": "br-vlan", "linkinfo": {"info_slave_kind": "bridge", "info_kind": "vlan"}},
        {"master": "docker0", "linkinfo": {"info_slave_kind": "bridge", "info_kind": "veth"}},
        {"master": "bond0", "linkinfo": {"info_slave_kind": "bond"}},
    ]
    machine.answers["link show"] = json.dumps(links)
    assert host.uplinks(machine.system) == {"br-lan", "br-wan", "br-vlan"}


def test_rules_that_cannot_be_loaded_are_neither_saved_nor_shown(machine):
    machine.update(boot="80")
    saved = machine.system.text(main.SAVED_RULES)
    machine.failing.add("nft")
    with pytest.raises(MachineError):
        machine.update(boot="443")
    assert machine.system.text(main.SAVED_RULES) == saved
    assert read_state(machine.system).summary == "open: 22, 80"
    assert "not loaded" in firewall.status(machine.system)[1][0]


def test_a_full_disk_does_not_keep_the_ports_open(machine):
    class FullDisk(Files):
        def replace(self, path, data, mode=0o644):
            if not path.is_relative_to(machine.system.run_dir):
                raise OSError(errno.ENOSPC, "No space left on device")
            super().replace(path, data, mode)

    machine.system = replace(machine.system, files=FullDisk())
    with pytest.raises(OSError, match="No space"):
        machine.update(boot="80")
    assert "policy drop" in machine.loaded
