"""A cluster of 0.2.0 is updated, and gets Kubernetes from a push. Each test needs those before."""

import re

import pytest

from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, PLANES, STATUS, TIMEOUT, VERSION, WORKER, in_pod
from support import released
from support.kubernetes_fleet import guide
from support.kubernetes_nodes import wait_until_connected

pytestmark = pytest.mark.machine

GROUP = "proactl group status"
RELEASE = ". /usr/lib/os-release; echo $VERSION_ID"
BOOT = "cat /proc/sys/kernel/random/boot_id"


@pytest.fixture(scope="module")
def config(stage):
    """Return the machines' own cloud-config, which has no key that 0.2.0 does not know."""
    with_kubernetes = kubernetes.prepare(stage, [VERSION])
    return re.sub(r"  (kubernetes:\n|firewall:).*\n", "", with_kubernetes)


@pytest.fixture(scope="module")
def machines(stage, config):
    cluster = stage.machines()
    cluster.release = released.release(
        released.OldSite(stage.site.home, stage.site.cache, "4f5d4ec")
    )
    kubernetes.start(stage, config, PLANES)
    wait_for(cluster, PLANES[0], "3 members, healthy", seconds=TIMEOUT)
    cluster.run(PLANES[0], "etcdctl put color green")
    for name in PLANES:
        cluster.run(name, "sudo systemctl start --no-block proa-update.service")
    for name in PLANES:
        wait_for(cluster, name, "1.0.0", RELEASE, TIMEOUT)
    wait_for(cluster, PLANES[0], "true", "proactl reboot status --json | jq '.machines == []'")
    return cluster


def test_one_push_makes_the_members_control_planes(machines):
    (document,) = re.findall(r"(?s)```yaml\n(#cloud-config.*?)```", guide())
    machines.shells[PLANES[2]].run("sudo proactl group push alpha -", stdin=document.encode())
    ended = f"{GROUP} | grep -E 'stopped|inconclusive|on 3 of 3' | sed 's/^/END /'"
    assert "applied on 3 of 3" in wait_for(machines, PLANES[0], "END", ended, TIMEOUT)
    wait_for(machines, PLANES[0], "3 of 3 nodes Ready, 3 of 3 control", STATUS, TIMEOUT)
    kubernetes.deploy(machines)
    for name in PLANES:
        assert in_pod(machines, name, "wget -qO- -T 10 http://web/") == PAGE


def test_the_keys_of_the_cluster_stay_but_need_a_certificate(machines):
    get = "--command-timeout=2s get --print-value-only color"
    files = {"cacert": "ca", "cert": "cert", "key": "key"}
    options = " ".join(f"--{key}=/var/lib/proa/cluster/{files[key]}.pem" for key in files)
    endpoint = f"--endpoints=https://{machines.machines[PLANES[0]].address}:2379"
    assert machines.run(PLANES[0], f"sudo etcdctl {options} {endpoint} {get}") == "green"
    assert "green" not in machines.run(PLANES[0], f"etcdctl {get}", check=False)


def test_a_control_plane_stays_one_during_its_next_boot(machines):
    name = PLANES[1]
    written = "stat --format=%Y /etc/proa/kubernetes.conf /etc/proa/extensions/kubernetes"
    before = machines.run(name, written)
    boot = machines.run(name, BOOT)
    machines.run(name, "sudo rm -f /var/lib/proa/cloudinit-plan.json")  # as after an update
    machines.run(name, "sudo proactl reboot")
    wait_for(machines, name, "new", f"{BOOT} | grep -qv {boot} && echo new", TIMEOUT)
    assert "3 of 3 nodes Ready, 3 of 3 control" in kubernetes.wait_until_idle(machines)
    assert machines.run(name, written) == before


def test_a_new_machine_with_the_old_cloud_config_becomes_a_worker(stage, machines, config):
    machines.release = stage.site.release("1.0.0")
    kubernetes.start(stage, config, [WORKER])
    wait_for(machines, PLANES[0], "4 of 4 nodes Ready, 3 of 3 control", STATUS, TIMEOUT)
    kubernetes.kubectl(machines, "rollout status --timeout=9m daemonset/shell")
    wait_until_connected(machines, machine=WORKER, node=WORKER)
    assert in_pod(machines, WORKER, "wget -qO- -T 10 http://web/") == PAGE
    assert "applied on 4 of 4" in machines.run(WORKER, GROUP)
