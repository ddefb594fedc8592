"""Machines of a cluster reboot one after another, also on bad days."""

from __future__ import annotations

import os

import pytest

from proa.lab.machines.cluster import Cluster
from proa.lab.tours import reboots
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.tour import Step, Tour
from support import nspawn, steps

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

STATUS = "proactl reboot status"
NOBODY = "no machine is rebooting"


def boot_id(machines: Cluster, name: str) -> str:
    return machines.run(name, "cat /proc/sys/kernel/random/boot_id")


def wait_for_reboot(machines: Cluster, name: str, before: str) -> None:
    command = f"grep -qv {before} /proc/sys/kernel/random/boot_id && echo rebooted"
    wait_for(machines, name, "rebooted", command)


@pytest.mark.parametrize("step", reboots.CLUSTER_STEPS, ids=lambda step: str(step.name))
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)


def test_a_failed_version_is_unstaged_until_the_operator_resumes(machines: Cluster) -> None:
    failed = machines.run("web-1", STATUS).partition("has failed on ")[2].partition(":")[0]
    name = next(name for name in reboots.NAMES if name != failed)
    status = wait_for(machines, name, "Blocked   1.2.0 has failed", "sudo proactl status")
    assert "Staged" not in status
    assert "`proactl reboot resume --group alpha`" in status
    machines.run("web-1", "sudo proactl reboot stop -m 'Big sale'")
    machines.run("web-1", "sudo proactl reboot resume --group alpha")
    stopped = "automatic reboots of the cluster are stopped: Big sale"
    wait_for(machines, name, stopped, STATUS)
    wait_for(machines, name, f"1.2.0; waiting: {stopped}", "sudo proactl status", 120)
    machines.run("web-1", "etcdctl put /proa/reboots/stopped 'by hand'")
    wait_for(machines, name, "by hand", "sudo proactl status")


def test_a_version_that_is_no_longer_offered_does_not_start(machines: Cluster) -> None:
    before = {name: boot_id(machines, name) for name in reboots.NAMES}
    machines.site.proa("channel", "set", "alpha", "1.1.0")
    machines.run("web-1", "sudo proactl reboot resume")
    for name in reboots.NAMES:
        wait_for(machines, name, '"staged": null', "sudo proactl status --json", 120)
    wait_for(machines, "web-1", NOBODY, STATUS)
    assert {name: boot_id(machines, name) for name in reboots.NAMES} == before


def test_a_machine_waits_for_one_that_does_not_return(machines: Cluster) -> None:
    """The operator decides when to continue without it."""
    before = boot_id(machines, "web-2")
    machines.run("web-1", "sudo locksmithctl lock web-9")
    machines.run("web-2", "sudo proactl reboot")
    wait_for(machines, "web-1", "web-9  alpha", STATUS)
    wait_for(machines, "web-2", "web-9 is rebooting", "cat /run/proa/reboot.json")
    machines.run("web-1", "sudo proactl reboot unlock web-9")
    wait_for_reboot(machines, "web-2", before)
    wait_for(machines, "web-1", NOBODY, STATUS)


def test_a_power_cut_before_the_reboot_does_not_stop_the_others(machines: Cluster) -> None:
    hook = "/etc/proa/pre-reboot.d/drain"
    install = f"sudo install -D -m 755 /dev/stdin {hook}"
    machines.shells["web-3"].run(install, stdin=b"#!/bin/sh\nsleep 60\n")
    machines.run("web-3", "sudo proactl reboot")
    wait_for(machines, "web-1", "rebooting (", STATUS)
    machines.shells["web-3"].close()
    machines.machines["web-3"].cut_power()
    before = boot_id(machines, "web-2")
    machines.run("web-2", "sudo proactl reboot")
    wait_for(machines, "web-2", "web-3 is rebooting", "cat /run/proa/reboot.json")
    machines.start("web-3")
    wait_for_reboot(machines, "web-2", before)
    machines.run("web-3", f"sudo rm {hook}")
    wait_for(machines, "web-1", NOBODY, STATUS)


def test_a_machine_does_not_reboot_while_etcd_does_not_answer(machines: Cluster) -> None:
    before = boot_id(machines, "web-4")
    nspawn.drop(machines, "web-4", "tcp dport 2379")
    machines.run("web-4", "sudo proactl reboot")
    wait_for(machines, "web-4", "cannot ask other machines", "cat /run/proa/reboot.json")
    assert boot_id(machines, "web-4") == before
    machines.run("web-4", "sudo nft flush ruleset")
    wait_for_reboot(machines, "web-4", before)
    wait_for(machines, "web-1", NOBODY, STATUS)


def test_a_member_of_etcd_stays_while_another_one_is_down(machines: Cluster) -> None:
    status = machines.run("web-1", "proactl cluster status")
    members = [line.split()[0] for line in status.splitlines()[1:] if "client" not in line]
    before = boot_id(machines, members[0])
    machines.run(members[1], "sudo systemctl stop proa-cluster etcd")
    machines.run(members[0], "sudo proactl reboot")
    reason = f"etcd on {members[1]} does not answer"
    wait_for(machines, members[0], reason, "cat /run/proa/reboot.json")
    machines.run(members[1], "sudo systemctl start proa-cluster")
    wait_for_reboot(machines, members[0], before)
    wait_for(machines, members[1], NOBODY, STATUS)


def test_the_operator_reboots_a_group(machines: Cluster) -> None:
    before = {name: boot_id(machines, name) for name in reboots.NAMES}
    limited = machines.run("web-1", "sudo proactl reboot limit 40% --group alpha")
    assert limited == "40% of the machines of alpha may reboot at a time"
    machines.run("web-1", "sudo proactl reboot --group alpha")
    for name, boot in before.items():
        wait_for_reboot(machines, name, boot)
    wait_for(machines, "web-1", NOBODY, STATUS)
