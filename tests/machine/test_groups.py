"""A cluster grows, and its configuration survives bad days. The tests run in order."""

import contextlib
import json
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions, tour
from proa.lab.tours.cluster import wait_for
from proa.machine.cluster import upgrade
from proa.testbed import site
from proa.testbed.machines.shell import ShellError

pytestmark = pytest.mark.machine

NAMES = ("web-1", "web-2", "web-3", "web-4")
STATUS = "proactl group status stable"
READINESS = "sudo python3 -I -m proa.machine.cluster.readiness"


@pytest.fixture(scope="module")
def machines():
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        actions.build(stage, "1.0.0")
        port, log = site.server_port(), stage.site.home / "server.log"
        stage.server = stage.site.serve(port=port, log=log, die_with_parent=True)
        config = stage.site.proa("cluster", "new", "--size=1", f"--url=http://10.0.2.2:{port}")
        stage.cluster = found = cluster.create(stage.site, stage.site.release("1.0.0"))
        for name in NAMES:
            if name == "web-4":  # it stays a client
                found.run("web-1", "sudo proactl cluster resize 3")
                wait_for(found, "web-1", "3 members, healthy", seconds=120)
            found.add(name, config)
            found.start(name)
            wait_for(found, name, f"{name}  ")
        yield found


def push(machines, **keys):
    document = f"#cloud-config\n{json.dumps(keys)}\n".encode()
    machines.shells["web-1"].run("sudo proactl group push stable -", stdin=document)


def unit(name, start, stop="true"):
    content = "[Service]\nType=oneshot\nRemainAfterExit=yes\n"
    content += f"ExecStart=sh -c '{start}'\nExecStop=sh -c '{stop}'\n"
    return {"units": [{"name": name, "command": "start", "content": content}]}


def motd(text):
    return [{"path": "/etc/motd", "content": text}]


def shown(machines, text, on="web-1"):
    return wait_for(machines, on, text, STATUS, 240)


def everywhere(machines, command):
    return {machines.run(name, command, check=False) for name in machines.machines}


def data(machines, name) -> Path:
    return machines.machines[name].directory / "root/var/lib/etcd"


def test_promotions_are_stored_where_etcd_3_6_reads_them(machines):
    machines.run("web-1", "etcdctl put greeting hello")
    for name in NAMES[:3]:
        wait_for(machines, name, "[]", READINESS)
        machines.run(name, "sudo systemctl restart etcd")
        wait_for(machines, name, "3 members, healthy")
        (database,) = data(machines, name).glob(f"*/{upgrade.DATABASE}")
        assert list(upgrade.stored_members(database).values()) == [False] * 3
        with pytest.raises(BlockingIOError):
            upgrade.store_promotions(database, ())
    assert everywhere(machines, "etcdctl get --print-value-only greeting") == {"hello"}


def test_keys_of_the_v2_api_prevent_etcd_3_6(machines):
    machines.run("web-1", "curl -s http://127.0.0.1:2379/v2/keys/color -XPUT -d value=blue")
    wait_for(machines, "web-1", "still has keys: /color", READINESS)


def test_a_rejected_version_leaves_no_failed_unit(machines):
    push(machines, coreos=unit("backup.service", "false"))
    assert "unit backup.service failed" in shown(machines, "stopped:")
    assert everywhere(machines, "systemctl --failed --no-legend") == {""}


def test_a_version_that_cuts_off_its_machine_is_undone(machines):
    rules = "table inet cut {\nchain output {\ntype filter hook output priority 0\n"
    rules += "tcp dport {2379, 2380} drop\n}\n}\n"
    wall = unit("wall.service", "nft -f /etc/wall/rules", "nft delete table inet cut")
    push(machines, write_files=[{"path": "/etc/wall/rules", "content": rules}], coreos=wall)
    assert "the cluster did not answer any more" in shown(machines, "stopped:")
    assert everywhere(machines, "sudo nft list tables | grep cut; ls /etc | grep -x wall") == {""}


def test_neither_an_old_failure_nor_a_reboot_stops_a_good_version(machines):
    everywhere(machines, "sudo systemd-run --unit=old-job false")
    push(machines, write_files=motd("one"))
    wait_for(machines, "web-2", "one", "cat /etc/motd", 120)
    with contextlib.suppress(ShellError):  # the reboot may end the connection first
        machines.run("web-2", "sudo systemctl reboot --no-block")
    shown(machines, "applied on 4 of 4")
    assert everywhere(machines, "cat /etc/motd") == {"one"}


def test_an_outage_during_the_trial_is_inconclusive(machines):
    check = b"#!/bin/sh\ntest ! -e /run/outage\n"
    machines.shells["web-3"].run("sudo install -D /dev/stdin /etc/proa/health.d/db", stdin=check)
    push(machines, write_files=motd("two"))
    begin = "grep two /etc/motd && sudo touch /run/outage"
    wait_for(machines, "web-3", "two", begin, 120)
    shown(machines, "inconclusive on web-3")
    machines.run("web-3", "sudo rm /run/outage")
    shown(machines, "applied on 4 of 4")


def test_a_split_group_is_shown_and_repaired(machines):
    machines.run("web-3", "sudo touch /run/odd; echo '#cloud-config' > /tmp/own.yaml")
    machines.run("web-3", "sudo proactl config apply --try 10 /tmp/own.yaml")
    push(machines, coreos=unit("picky.service", "test ! -e /run/odd"))
    assert "web-3 waits: another configuration is on trial" in shown(machines, "applied on 3 of 4")
    machines.run("web-3", "sudo proactl config confirm")
    assert "sudo proactl group retry stable" in shown(machines, "the group is split")
    machines.run("web-3", "sudo rm /run/odd; sudo proactl group retry stable")
    shown(machines, "applied on 4 of 4")


def test_a_lost_machine_is_named_and_does_not_block_the_group(machines):
    push(machines, write_files=motd("three"))
    wait_for(machines, "web-4", "three", "cat /etc/motd", 120)
    machines.remove("web-4")
    push(machines, write_files=motd("four"))
    wait_for(machines, "web-1", "web-4  client   does not answer", seconds=25)
    assert "sudo proactl cluster remove web-4" in shown(machines, "applied on 3 of 3")
    machines.run("web-1", "sudo proactl cluster remove web-4")
    assert "web-4" not in machines.run("web-1", f"{STATUS}; proactl cluster status")


def test_a_member_from_a_backup_keeps_its_place(machines, tmp_path):
    before = machines.run("web-1", "etcdctl member list")
    machines.cut_power("web-3")
    subprocess.run(["cp", "-a", data(machines, "web-3"), tmp_path], check=True)
    machines.start("web-3")
    wait_for(machines, "web-3", "OK", "etcdctl put greeting later")
    machines.cut_power("web-3")
    shutil.rmtree(data(machines, "web-3"))
    subprocess.run(["cp", "-a", tmp_path / "etcd", data(machines, "web-3")], check=True)
    machines.start("web-3")
    wait_for(machines, "web-3", "later", "etcdctl get greeting", 120)
    assert machines.run("web-1", "etcdctl member list") == before


def test_status_commands_are_quick_without_a_quorum(machines):
    for name in NAMES[:3]:
        machines.cut_power(name)
    machines.start("web-1")
    wait_for(machines, "web-1", "waits for the other members")
    for command in ("proactl cluster status", "proactl reboot status", STATUS):
        started = time.monotonic()
        output = machines.run("web-1", command, check=False)
        assert "no quorum" in output and "proactl cluster restore" in output
        assert time.monotonic() - started < 10
