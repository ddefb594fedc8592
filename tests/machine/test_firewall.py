"""The firewall of real machines with Docker and a cluster. The tests run in order.

The tests log in from 10.0.2.2. A stranger is in the same network, with IPv4 and IPv6.
"""

import contextlib
import json
import subprocess

import pytest
import yaml

from proa import paths
from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions, tour
from proa.lab.tours.cluster import wait_for
from proa.testbed import site
from proa.testbed.machines import machine, node
from proa.testbed.machines.shell import ShellError

pytestmark = pytest.mark.machine

ADDRESSES = {"web-1": ("10.0.2.11", "fd00:2::11"), "web-2": ("10.0.2.12", "fd00:2::12")}
OWNER = "22 from 10.0.2.2"
WRONG = "22 from 192.0.2.1"
STATUS = "proactl status"
RUN = "docker run --detach --restart=always --stop-signal=KILL {} hello busybox httpd -f -h /www"


@pytest.fixture(scope="module")
def stage():
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        actions.build(stage, "1.0.0")
        port = site.server_port()
        log = stage.site.home / "server.log"
        stage.server = stage.site.serve(port=port, log=log, die_with_parent=True)
        stage.cluster = cluster.create(stage.site, stage.site.release("1.0.0"))
        for address in ("10.0.2.200/24", "fd00:2::200/64 nodad"):
            add = ["ip", "address", "add", *address.split(), "dev", "br0"]
            subprocess.run([*stage.cluster.network.enter(), *add], check=True)
        config = stage.site.proa("cluster", "new", "--size=1", f"--url=http://10.0.2.2:{port}")
        for name, rules in (("web-1", [8080, WRONG]), ("web-2", [OWNER])):
            user_data = yaml.safe_load(config)
            user_data["proa"]["firewall"] = rules
            stage.cluster.add(name, document(**user_data))
        yield stage


def document(**keys):
    return f"#cloud-config\n{json.dumps(keys)}\n"


def answering(machines, name, *ports, address=0):
    """Return those of the ports to which the stranger can connect."""
    target = ADDRESSES[name][address]
    connect = [*machines.network.enter(), "timeout", "2", "bash", "-c"]
    probes = {port: subprocess.Popen([*connect, f": </dev/tcp/{target}/{port}"]) for port in ports}
    return {port for port, probe in probes.items() if probe.wait() == 0}


def apply(machines, name, *options, **keys):
    command = f"sudo proactl config apply {' '.join(options)} -"
    return machines.shells[name].run(command, stdin=document(**keys).encode())


def reboot(machines, name):
    old = machine.boot_id(machines.shells[name])
    with contextlib.suppress(ShellError):  # the reboot may end the connection first
        machines.run(name, "sudo systemctl reboot --no-block")
    machines.shells[name].close()
    rebooted = f"grep -q {old} /proc/sys/kernel/random/boot_id || systemctl is-system-running"
    wait_for(machines, name, "running", rebooted, 120)


def change_user_data(machines, name, rules):
    path = machines.machines[name].directory / node.CLOUD_CONFIG
    keys = yaml.safe_load(path.read_text())
    del keys["proa"]["firewall"]
    if rules is not None:
        keys["proa"]["firewall"] = rules
    path.write_text(document(**keys))


def test_a_wrong_address_at_the_first_boot_locks_nobody_out(machines):
    machines.start("web-1")
    wait_for(machines, "web-1", "web-1  ")
    shown = machines.run("web-1", STATUS)
    assert f"Firewall  open: {WRONG}, 22, 2379-2380, 8080\n" in shown
    assert f'SSH stays open as before until a login matches "{WRONG}"' in shown


def test_a_new_machine_joins_and_the_first_login_restricts_ssh(machines):
    machines.start("web-2")
    wait_for(machines, "web-2", "web-2  ")
    wait_for(machines, "web-2", f"open: {OWNER}, 2379-2380\n", STATUS, 30)
    assert answering(machines, "web-2", 22) == set()
    machines.run("web-2", "etcdctl put greeting hello")
    assert machines.run("web-1", "etcdctl get --print-value-only greeting") == "hello"


def test_only_listed_ports_of_docker_answer(stage, machines):
    for name in ADDRESSES:
        machines.shells[name].run("docker import - hello", stdin=actions.container_image(stage))
    machines.run("web-1", RUN.format("-p 8080:80 -p 8081:80"))
    machines.run("web-1", f"sudo ip address add {ADDRESSES['web-1'][1]}/64 dev eth0 nodad")
    own_rules = "echo 'flush ruleset; table inet own {}' | sudo tee /etc/nftables.conf"
    for disturbance in (
        "true",
        "sudo systemctl restart docker",
        f"{own_rules}; sudo systemctl start nftables; sudo systemctl stop nftables",
    ):
        machines.run("web-1", disturbance)
        assert answering(machines, "web-1", 8080, 8081) == {8080}
        assert answering(machines, "web-1", 8080, 8081, address=1) == {8080}
    assert machines.run("web-1", "curl -sS 10.0.2.11:8081") == actions.PAGE


def test_containers_of_the_cluster_reach_a_service_by_name(machines):
    machines.run("web-1", RUN.format("-p 8082:80 --label proa.service=shop"))
    fetch = "docker run --rm hello busybox wget -T 3 -qO- http://shop.service.internal:8082/"
    wait_for(machines, "web-2", actions.PAGE, fetch, 60)
    assert answering(machines, "web-1", 8082) == set()


def test_an_applied_list_adds_ports_and_a_trial_is_undone(machines):
    output = apply(machines, "web-1", "--try 2", proa={"firewall": [8081]})
    assert "2379-2380, 8080, 8081" in output
    assert answering(machines, "web-1", 8080, 8081) == {8080, 8081}
    machines.run("web-1", "sudo proactl config revert")
    assert answering(machines, "web-1", 8080, 8081) == {8080}


def test_a_new_port_of_sshd_opens_by_itself(machines):
    machines.run("web-1", "echo SSHD_OPTS=\\'-p 22 -p 2200\\' | sudo tee /etc/default/ssh")
    machines.run("web-1", "sudo systemctl restart ssh")
    wait_for(machines, "web-1", ", 2200,", STATUS, 30)
    assert answering(machines, "web-1", 2200) == {2200}


def test_a_group_opens_a_port_and_closes_it_again(machines):
    for keys, expected in (({"proa": {"firewall": [8081]}}, {8081}), ({"proa": {}}, set())):
        push = "sudo proactl group push stable -"
        machines.shells["web-1"].run(push, stdin=document(**keys).encode())
        wait_for(machines, "web-1", "applied on 2 of 2", "proactl group status stable", 240)
        assert answering(machines, "web-1", 8081) == expected


def test_a_wrong_address_in_changed_user_data_keeps_the_earlier_one(machines):
    change_user_data(machines, "web-2", [WRONG])
    reboot(machines, "web-2")
    assert f"open: {WRONG}, {OWNER}, 2379-2380\n" in machines.run("web-2", STATUS)
    assert answering(machines, "web-2", 22) == set()
    show = "systemctl show --value --property={}TimestampMonotonic {}"
    loaded = machines.run("web-2", show.format("ExecMainExit", "proa-firewall"))
    network = machines.run("web-2", show.format("InactiveExit", "systemd-networkd"))
    assert 0 < int(loaded) < int(network)


def test_the_last_rules_are_loaded_without_the_units_of_this_release(machines):
    units = "proa-firewall.service proa-firewall-refresh.service"
    machines.run("web-2", f"sudo systemctl mask {units}")
    reboot(machines, "web-2")
    assert answering(machines, "web-2", 22) == set()
    machines.run("web-2", f"sudo systemctl unmask {units}")


def test_removing_the_key_turns_the_firewall_off(machines):
    change_user_data(machines, "web-2", None)
    reboot(machines, "web-2")
    assert answering(machines, "web-2", 22) == {22}
    assert "Firewall" not in machines.run("web-2", STATUS)
    assert "firewall" not in machines.run("web-2", "find /etc/systemd; sudo nft list tables")


def test_an_applied_restriction_is_in_effect_at_once_if_it_admits_the_owner(machines):
    assert "SSH stays open" in apply(machines, "web-2", proa={"firewall": [WRONG]})
    assert answering(machines, "web-2", 22) == {22}
    assert "SSH stays open" not in apply(machines, "web-2", proa={"firewall": [OWNER]})
    assert answering(machines, "web-2", 22) == set()
    machines.shells["web-2"].close()
    assert machines.run("web-2", "systemctl is-system-running") == "running"
