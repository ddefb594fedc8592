"""Documents on a running machine, where only systemd and Debian's programs show the result."""

import json
import os
import shlex

import pytest

from proa.lab.machines import cluster
from proa.lab.tours.cluster import wait_for

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

CONFIG = """\
#cloud-config
users:
  - {name: anna, sudo: "ALL=(ALL) NOPASSWD:ALL"}
  - {name: ben, sudo: "ALL=(ALL) NOPASSWD: systemctl"}
write_files:
  - {path: /opt/secret, permissions: 256, content: a}
  - {path: /home/core/.docker/config.json, owner: "core:core", content: "{}"}
coreos:
  units:
    - {name: a.service, command: start}
    - {name: b.service, command: start}
bootcmd: [echo boot >> /opt/log]
runcmd: [echo runcmd >> /opt/log]
mounts: [[tmpfs, /var/mnt/a, tmpfs], [tmpfs, /mnt/b, tmpfs]]
"""
UNIT = "[Service]\nExecStart=touch /opt/started\n[Install]\nWantedBy=multi-user.target\n"
IGNITION = {
    "ignition": {"version": "2.2.0"},
    "passwd": {"users": [{"name": "cleo"}]},
    "systemd": {"units": [{"name": "old.service", "enable": True, "contents": UNIT}]},
    "storage": {
        "files": [
            {"filesystem": "root", "path": path, "mode": 420, "contents": {"source": "data:,a"}}
            for path in ("/var/home/core/.ssh/config", "/var/mnt/a/file", "/mnt/b/file")
        ]
    },
}
PARTS = [
    "#cloud-boothook\n#!/bin/sh\necho hook >> /opt/hook\nreboot\n",
    CONFIG,
    "#part-handler\n",
    json.dumps(IGNITION),
    "#!/bin/sh\necho first >> /opt/log\nreboot\n",
    "#!/bin/sh\necho second >> /opt/log\nreboot -f\n",
]
# Prints each mount that appeared below /tmp/first during an rbind, and is missing in /tmp/second.
MOUNT_RACE = """
import ctypes, os, subprocess
libc = ctypes.CDLL(None)
for _ in range(40):
    subprocess.run("mount --make-shared -t tmpfs none /tmp", shell=True, check=True)
    os.mkdir("/tmp/first")
    os.mkdir("/tmp/second")
    bind = subprocess.Popen(["mount", "-o", "rbind", "/tmp/first", "/tmp/second"])
    for number in range(2000):
        os.mkdir(path := f"/tmp/first/{number}")
        assert libc.mount(b"none", path.encode(), b"tmpfs", 0, None) == 0
        if bind.poll() is not None:
            break
    assert bind.wait() == 0
    for name in os.listdir("/tmp/first"):
        if not os.path.ismount(f"/tmp/second/{name}"):
            print(name)
    assert libc.umount2(b"/tmp", 2) == 0  # MNT_DETACH
print("done")
"""


@pytest.fixture(scope="module")
def run(site, release):
    machines = cluster.create(site, release)
    try:
        machines.add("documents", f"#cloud-config-archive\n{json.dumps(PARTS)}\n")
        machines.start("documents")
        wait_for(machines, "documents", "runcmd", "cat /opt/log", 300)
        machines.run("documents", "systemctl is-system-running --wait", check=False)
        yield lambda command: machines.run("documents", command, check=False)
    finally:
        machines.stop()


def test_scripts_that_reboot_run_once_and_the_others_follow(run):
    assert run("cat /opt/log").split() == ["boot", "first", "boot", "second", "boot", "runcmd"]


def test_a_boothook_that_always_reboots_runs_once(run):
    assert run("cat /opt/hook") == "hook"


def test_files_have_the_rights_that_were_meant(run):
    assert run("stat -c %a /opt/secret; stat -c %U ~/.docker").split() == ["400", "core"]


def test_a_rule_that_sudo_rejects_does_not_disable_the_others(run):
    assert run("sudo -u anna sudo -n id -u") == "0"
    assert "NOPASSWD: systemctl" in run("proactl config status")


def test_each_missing_unit_is_reported(run):
    changes = json.loads(run("sudo cat /run/proa/cloudinit.json"))["changes"]
    notes = " ".join(change["note"] for change in changes if change["status"] == "failed")
    assert "a.service" in notes and "b.service" in notes


def test_ignition_2_creates_users_and_starts_units(run):
    assert run("getent passwd cleo").endswith(":/bin/bash")
    assert run("ls /opt/started") == "/opt/started"


def test_the_paths_of_fedora_coreos_lead_to_the_same_files(run):
    assert run("cat ~/.ssh/config /var/home/core/.ssh/config /mnt/a/file /var/mnt/b/file") == "aaaa"
    assert run("stat -fc %T /mnt/a /var/mnt/b").split() == ["tmpfs", "tmpfs"]
    assert run("systemctl is-enabled var-home.mount") == "enabled"


def test_a_disk_that_is_mounted_at_the_same_moment_has_both_names(run):
    environment = run("systemctl show -P Environment var-mnt.mount")
    assert run(f"sudo {environment} unshare --mount python3 -c {shlex.quote(MOUNT_RACE)}") == "done"


def test_one_proxy_reaches_logins_docker_and_the_owners_checks(run):
    proxy, check = "http://127.0.0.1:3128", "/etc/proa/health.d/proxy"
    run(f"echo all_proxy={proxy} | sudo tee /etc/proa/proxy.conf")
    run(f"until sudo grep -q {proxy} /run/proa/proxy.env; do sleep 0.2; done")
    assert run("sudo printenv https_proxy") == proxy
    assert run("sudo docker info --format {{.HTTPSProxy}}") == proxy
    script = r"'#!/bin/sh\necho $https_proxy; exit 1\n'"
    run(f"printf {script} | sudo install -D /dev/stdin {check}")
    assert f"{check}: {proxy}" in run("sudo proactl health")


def test_containers_cannot_reach_metadata_services_over_ipv6(run):
    run("sudo docker ps")
    assert "fd20:ce::254" in run("sudo nft list table inet proa-containers")
