"""The only node of a cluster cannot be drained, so its pods are running when it reboots."""

import json

import pytest

from proa.lab import releases
from proa.lab.kubernetes import recipe
from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import BROKEN, HARMLESS, PAGE, STATUS, TIMEOUT, VERSION, kubectl
from proa.testbed import up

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
    wait_for(machines, NODE, "1 of 1 nodes Ready", STATUS, TIMEOUT)
    machines.run(NODE, "echo REBOOT_STRATEGY=off | sudo tee --append /etc/proa/update.conf")
    kubernetes.deploy(machines)
    return machines


def test_pods_stop_before_the_network_and_return(cluster):
    kubectl(cluster, "apply -f -", json.dumps(POD))
    kubectl(cluster, "wait --for=condition=Ready --timeout=9m pod/database")
    container = kubectl(cluster, "get pod database -o jsonpath={..containerID}").split("/")[-1]
    pods = kubectl(cluster, "get pods -o name")
    boot = cluster.run(NODE, BOOT)

    cluster.run(NODE, "sudo proactl reboot", check=False)
    wait_for(cluster, NODE, "new boot", f"[ $({BOOT}) = {boot} ] || echo new boot", TIMEOUT)
    wait_for(cluster, NODE, PAGE, ASK, TIMEOUT)

    assert cluster.run(NODE, "cat /var/tmp/last") == "saved"
    shutdown = cluster.run(NODE, "sudo journalctl --boot=-1 --output=cat _PID=1")
    with_network, _ = shutdown.split("Stopped target network.target")
    assert f"Stopped cri-containerd-{container}.scope" in with_network
    kubernetes.wait_until_idle(cluster)
    assert kubectl(cluster, "get pods -o name") == pods
    kubectl(cluster, "wait --for=condition=Ready --timeout=9m pod/database")


def start_by_hand(stage, machines, version, files):
    """Stage a release, start it with `sudo reboot`, and return the line with its verdict."""
    releases.provide(stage.site, version, print, recipe([VERSION], files))
    up.publish(stage.site, version, deltas=0)
    machines.run(NODE, "sudo systemctl start proa-update.service", timeout=TIMEOUT)
    machines.run(NODE, "sudo reboot", check=False)
    verdict = f"proactl status | grep -E '^(Verdict|Failed) +{version}'"
    return wait_for(machines, NODE, version, verdict, TIMEOUT)


def test_a_release_that_breaks_kubelet_is_bad_after_the_owners_reboot(stage, cluster):
    verdict = start_by_hand(stage, cluster, "1.1.0", BROKEN)
    assert verdict.startswith("Failed")
    assert "kubelet does not answer" in verdict.partition("already broken")[0]
    assert cluster.run(NODE, ". /usr/lib/os-release; echo $VERSION_ID") == "1.0.0"
    wait_for(cluster, NODE, PAGE, ASK, TIMEOUT)


def test_pods_that_the_owners_reboot_has_ended_do_not_count(stage, cluster):
    kubectl(cluster, "run ends --image=web")
    kubectl(cluster, "wait --for=condition=Ready --timeout=9m pod/ends")
    verdict = start_by_hand(stage, cluster, "1.2.0", HARMLESS)
    assert verdict.endswith("1.2.0 is good: nothing is worse than before")
    assert kubectl(cluster, "get pod ends -o jsonpath={.status.phase}") == "Failed"
    wait_for(cluster, NODE, PAGE, ASK, TIMEOUT)
