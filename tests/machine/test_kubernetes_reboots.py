"""The only node of a cluster cannot be drained, so its pods are running when it reboots."""

import json

import pytest

from proa.lab import releases, up
from proa.lab.kubernetes import recipe
from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import BROKEN, PAGE, PATIENCE, STATUS, VERSION, in_pod, kubectl

pytestmark = pytest.mark.machine

NODE = "node-1"
BOOT = "cat /proc/sys/kernel/random/boot_id"
ASK = "curl -sm 5 http://$(hostname -I | cut -d' ' -f1):30080"
DATABASE = {
    "name": "database",
    "image": "web",
    "command": ["sh", "-c", "trap 'sleep 3; echo saved > /data/last; exit' TERM; sleep inf & wait"],
    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
}
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "database"},
    "spec": {
        "containers": [DATABASE],
        "volumes": [{"name": "data", "hostPath": {"path": "/var/tmp"}}],
    },
}


@pytest.fixture(scope="module")
def cluster(stage):
    config = kubernetes.prepare(stage, [VERSION], size=1)
    machines = stage.machines()
    kubernetes.start(stage, config, [NODE])
    wait_for(machines, NODE, "1 of 1 nodes Ready", STATUS, PATIENCE)
    machines.run(NODE, "echo REBOOT_STRATEGY=off | sudo tee --append /etc/proa/update.conf")
    kubernetes.deploy(machines)
    return machines


def reboot(machines, command):
    """Reboot the node, and wait until its service answers again."""
    boot = machines.run(NODE, BOOT)
    machines.run(NODE, command, check=False)
    wait_for(machines, NODE, "new boot", f"[ $({BOOT}) = {boot} ] || echo new boot", PATIENCE)
    wait_for(machines, NODE, PAGE, ASK, PATIENCE)


def test_pods_stop_before_the_network_and_return(cluster):
    kubectl(cluster, "apply -f -", json.dumps(POD))
    kubectl(cluster, "wait --for=condition=Ready --timeout=9m pod/database")
    container = kubectl(cluster, "get pod database -o jsonpath={..containerID}").split("/")[-1]
    pods = kubectl(cluster, "get pods -o name")

    reboot(cluster, "sudo proactl reboot")

    assert cluster.run(NODE, "cat /var/tmp/last") == "saved"
    shutdown = cluster.run(NODE, "sudo journalctl --boot=-1 --output=cat _PID=1")
    with_network, _ = shutdown.split("Stopped target network.target")
    assert f"Stopped cri-containerd-{container}.scope" in with_network
    kubernetes.wait_until_idle(cluster)
    assert kubectl(cluster, "get pods -o name") == pods
    kubectl(cluster, "wait --for=condition=Ready --timeout=9m pod/database")


def test_pods_that_the_owners_reboot_has_ended_are_no_problem(cluster):
    reboot(cluster, "sudo reboot")
    kubectl(cluster, "rollout status --timeout=9m deployment/web")
    assert kubectl(cluster, "get pods -o name --field-selector=status.phase!=Running")
    wait_for(cluster, NODE, "passed", "sudo proactl health && echo passed")


def test_the_owners_reboot_leaves_a_release_that_breaks_kubelet(stage, cluster):
    releases.provide(stage.site, "1.1.0", print, recipe([VERSION], BROKEN))
    up.publish(stage.site, "1.1.0", deltas=0)
    cluster.run(NODE, "sudo systemctl start proa-update.service", timeout=PATIENCE)

    cluster.run(NODE, "sudo reboot", check=False)

    status = wait_for(cluster, NODE, "Verdict", "proactl status", PATIENCE)
    assert "1.1.0 is bad" in status
    assert "kubelet" in status
    assert cluster.run(NODE, ". /usr/lib/os-release; echo $VERSION_ID") == "1.0.0"
    kubectl(cluster, "rollout status --timeout=9m daemonset/shell")
    assert in_pod(cluster, NODE, "wget -qO- -T 10 http://web/") == PAGE
