"""Copied disks become separate machines, and disks that have only moved keep their identity."""

import json
import os

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import cluster, tour
from proa.lab.tours.cluster import NAMES
from proa.testbed.machines import node, nspawn

pytestmark = [pytest.mark.machine, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

BOOT_ID = "/proc/sys/kernel/random/boot_id"
ID = "cat /etc/machine-id"
HOST_KEY = "cat /etc/ssh/ssh_host_ed25519_key.pub"
IDENTITY = "sudo proactl identity"
MEMBERS = "etcdctl member list"
SWARM = "sudo docker info --format '{{.Swarm.LocalNodeState}}: {{.Swarm.NodeID}}'"
# The lab's router never asks again which network card has an address.
GREET_ROUTER = """
coreos:
  units:
    - name: greet.service
      command: start
      content: |
        [Service]
        ExecStart=sh -c 'until ping -c1 10.0.2.2; do sleep 1; done'
"""


@pytest.fixture(scope="module")
def machines(release):
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        stage.site.release("1.0.0").parent.mkdir(parents=True, exist_ok=True)
        stage.site.release("1.0.0").symlink_to(release)
        cluster.start(stage, NAMES, GREET_ROUTER)
        yield stage.cluster


def wait_for(machines, name, text, command="proactl cluster status"):
    return cluster.wait_for(machines, name, text, command, seconds=120)


def stop(machines, name):
    machines.shells[name].close()
    machines.machines[name].cut_power()
    known_hosts = machines.machines[name].directory / "known_hosts"  # the keys may change
    known_hosts.unlink(missing_ok=True)
    known_hosts.symlink_to(os.devnull)


def copy(machines, original, name, *changed, address=""):
    """Stop a machine and copy it. ``changed`` are the keys of the metadata that get new values."""
    stop(machines, original)
    guest = nspawn.copy(machines.machines[original], name, dict.fromkeys(changed, name), address)
    machines.machines[name], machines.shells[name] = guest, guest.shell(machines.site.ssh_key)


def start(machines, name):
    machines.start(name)
    wait_for(machines, name, "State=running", "systemctl show --property=SystemState")


def change_identity(machines, name, action):
    """Renew or restore the identity, and wait for the reboot.

    The swarm's state does not prove a reboot: Docker can report "inactive" while it stops.
    """
    boot = machines.run(name, f"cat {BOOT_ID}")
    machines.run(name, f"sudo systemd-run {IDENTITY} {action} --yes")
    wait_for(machines, name, "rebooted", f"grep -q {boot} {BOOT_ID} || echo rebooted")


def address_of(machines, name):
    return machines.run(name, "ip -br -4 address show eth0").split()[2].partition("/")[0]


def test_a_copy_gets_its_own_identities_and_keeps_its_data(machines):
    machines.add("single", "#cloud-config\nruncmd: ['cat /etc/machine-id > /var/configured']\n")
    start(machines, "single")
    machines.run("single", "echo secret | sudo systemd-creds encrypt - /var/password")
    identities = (ID, HOST_KEY, "sudo docker info --format {{.ID}}")
    before = [machines.run("single", command) for command in identities]
    copy(machines, "single", "second", "instance-id", "local-hostname")
    start(machines, "second")
    start(machines, "single")

    assert [machines.run("single", command) for command in identities] == before
    assert {machines.run("second", command) for command in identities}.isdisjoint(before)
    assert machines.run("second", "cat /var/configured") == machines.run("second", ID)
    assert machines.run("second", "sudo systemd-creds decrypt /var/password 2>&-") == "secret"
    assert "copy" not in machines.run("second", "sudo proactl status")
    machines.remove("second")


def test_a_swarm_node_waits_for_its_owner(machines):
    machines.run("single", """echo '{"live-restore": false}' | sudo tee /etc/docker/daemon.json""")
    machines.run("single", "sudo systemctl enable docker; sudo systemctl restart docker")
    machines.run("single", "sudo docker swarm init --advertise-addr eth0")
    swarm, key = machines.run("single", SWARM), machines.run("single", HOST_KEY)
    copy(machines, "single", "node")
    machines.remove("single")
    machines.start("node")
    wait_for(machines, "node", "stays out of its cluster", "cat /run/motd.d/*")
    assert "active" not in machines.run("node", f"timeout 5 {SWARM}", check=False)

    machines.run("node", f"{IDENTITY} keep")
    wait_for(machines, "node", swarm, SWARM)
    change_identity(machines, "node", "renew")
    wait_for(machines, "node", "inactive", SWARM)
    assert machines.run("node", HOST_KEY) != key
    change_identity(machines, "node", "restore")
    wait_for(machines, "node", swarm, SWARM)
    assert machines.run("node", HOST_KEY) == key
    machines.remove("node")


def test_copies_of_a_member_join_as_new_machines(machines):
    members, original = machines.run("web-1", MEMBERS), machines.run("web-3", ID)
    copy(machines, "web-3", "web-4", "instance-id", "local-hostname")
    copy(machines, "web-3", "twin")
    machines.start("web-4")
    wait_for(machines, "web-1", "web-4  client")
    assert f"/member.of-{original}" in machines.run("web-4", IDENTITY)
    machines.remove("web-4")

    # This one could be web-3 with a new mainboard, until web-3 answers.
    start(machines, "twin")
    assert "may be a copy (new hardware)" in machines.run("twin", "sudo proactl status")
    services = machines.run("twin", "systemctl is-active etcd proa-cluster", check=False)
    assert services.split() == ["inactive", "inactive"]
    machines.start("web-3")
    wait_for(machines, "web-1", "web-3-")
    wait_for(machines, "web-3", "3 members, healthy")
    assert (machines.run("web-1", MEMBERS), machines.run("web-3", ID)) == (members, original)
    machines.remove("twin")


def test_a_member_keeps_its_place_with_a_new_instance_id(machines):
    before = machines.run("web-3", f"{ID}; {MEMBERS}")
    stop(machines, "web-3")
    file = machines.machines["web-3"].directory / node.METADATA
    file.write_text(json.dumps({**json.loads(file.read_text()), "instance-id": "edited"}))
    machines.start("web-3")
    wait_for(machines, "web-3", "3 members, healthy")
    assert machines.run("web-3", f"{ID}; {MEMBERS}") == before
    assert "Warning" not in machines.run("web-3", IDENTITY)


def test_a_member_keeps_its_place_on_new_hardware(machines):
    before = machines.run("web-3", f"{ID}; {MEMBERS}")
    copy(machines, "web-3", "moved", "instance-id", address=address_of(machines, "web-3"))
    machines.remove("web-3")
    machines.start("moved")
    wait_for(machines, "moved", "3 members, healthy")
    assert machines.run("moved", f"{ID}; {MEMBERS}") == before
    assert "Warning" not in machines.run("moved", f"{IDENTITY} keep")


def test_a_member_returns_from_an_old_backup(machines):
    before = machines.run("web-2", ID)
    copy(machines, "web-2", "backup", address=address_of(machines, "web-2"))
    machines.start("web-2")
    wait_for(machines, "web-2", "3 members, healthy")
    machines.run("web-2", "for n in $(seq 20); do etcdctl put count n$n; done")
    machines.remove("web-2")
    machines.start("backup")
    wait_for(machines, "backup", "n20", "etcdctl get count")
    wait_for(machines, "backup", "3 members, healthy")
    assert machines.run("backup", ID) == before
