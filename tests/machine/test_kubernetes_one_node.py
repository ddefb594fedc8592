"""Reboots, rollbacks and settings share a cluster of one node. Each test needs those before it."""

import json

import pytest

from proa.lab import releases
from proa.lab.kubernetes import recipe
from proa.lab.machines import soft_reboot
from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import (
    BROKEN,
    HARMLESS,
    PAGE,
    STATUS,
    TIMEOUT,
    VERSION,
    in_pod,
    kubectl,
)
from proa.machine.kubernetes.model import ENDPOINT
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
LINES = 60_000
"""Five times what fits into a usual pipe."""
# kubelet runs, and the API server still has the status that the last one has sent.
SILENT_KUBELET = {
    "/etc/systemd/system/kubelet.service.d/zz.conf": (
        "[Service]\nEnvironment=HTTPS_PROXY=http://127.0.0.1:9\n"
    )
}
# Running pods have their network, so only a new one can show this fault.
NO_NEW_NETWORKS = {
    "/etc/systemd/system/kubernetes-containerd.service.d/zz.conf": (
        "[Service]\nExecStartPre=mount --bind /dev/null /usr/lib/cni/bridge\n"
    )
}
FILE = "/etc/proa/kubernetes.d/mine.yaml"
READY = "1 of 1 nodes Ready"
MAX_PODS = f"sudo kubectl get node {NODE} -o jsonpath={{.status.capacity.pods}}"
GROUP_STATUS = """
proactl group status | tee status
grep -qE 'stopped:|inconclusive|applied on 1 of 1' status && echo END
"""


@pytest.fixture(scope="module")
def cluster(stage):
    config = kubernetes.prepare(stage, [VERSION], size=1)
    machines = stage.machines()
    kubernetes.start(stage, config, [NODE])
    wait_for(machines, NODE, READY, STATUS, TIMEOUT)
    machines.run(NODE, "echo REBOOT_STRATEGY=off | sudo tee --append /etc/proa/update.conf")
    kubernetes.deploy(machines)
    return machines


# --- The only node cannot be drained, so its pods are running when it reboots ---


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


# --- A control plane leaves a bad release as quietly as it has started it ---


@pytest.fixture(scope="module")
def quiet_updates(cluster):
    cluster.run(NODE, "sudo sed -i /^REBOOT_STRATEGY=off/d /etc/proa/update.conf")
    kubectl(cluster, "delete pod ends")
    soft_reboot.allow(cluster.shells[NODE])


@pytest.mark.parametrize(
    ("version", "files", "reason"),
    [
        pytest.param("1.3.0", SILENT_KUBELET, "kubelet has not reported", id="kubelet"),
        pytest.param("1.4.0", NO_NEW_NETWORKS, "pod-network", id="pod-network"),
    ],
)
@pytest.mark.usefixtures("quiet_updates")
def test_no_pod_notices_a_bad_release(stage, cluster, version, files, reason):
    releases.provide(stage.site, version, print, recipe([VERSION], files))
    before = kubernetes.processes(cluster.shells[NODE])
    up.publish(stage.site, version, deltas=0)
    cluster.run(NODE, "sudo systemctl start --no-block proa-update.service")
    status = wait_for(cluster, NODE, f"{version} has failed", "proactl reboot status", TIMEOUT)
    assert reason in status
    assert "1 of 1 nodes Ready" in kubernetes.wait_until_idle(cluster)
    assert cluster.run(NODE, ". /usr/lib/os-release; echo $VERSION_ID") == "1.2.0"
    assert before.items() <= kubernetes.processes(cluster.shells[NODE]).items()
    assert in_pod(cluster, NODE, "wget -qO- -T 10 http://web/") == PAGE


def test_a_pod_keeps_writing_its_log_while_containerd_is_away(cluster):
    script = f"until [ -e /dev/shm/go ]; do sleep 1; done; seq {LINES}; touch /dev/shm/done"
    kubectl(cluster, f"run chatty --image=web --command -- sh -c '{script}; sleep inf'")
    kubectl(cluster, "wait --for=condition=Ready --timeout=9m pod/chatty")
    shared = "/run/kubernetes-containerd/*.cri/sandboxes/*/shm"
    cluster.run(
        NODE, "sudo systemctl start proa-quiet && sudo systemctl stop kubernetes-containerd"
    )
    cluster.run(NODE, f"sudo sh -c 'for shm in {shared}; do touch $shm/go; done'")
    wait_for(cluster, NODE, "shm/done", f"sudo sh -c 'echo {shared}/* | grep done'", 30)
    cluster.run(
        NODE, "sudo systemctl start kubernetes-containerd && sudo systemctl stop proa-quiet"
    )
    wait_for(cluster, NODE, str(LINES), "sudo kubectl logs --tail=1 chatty")
    assert kubectl(cluster, "logs chatty").split() == [str(line + 1) for line in range(LINES)]


# --- Mistakes in /etc/proa/kubernetes.d stop at one machine, and never keep its node down ---


def push(machines, text):
    """Give the file to the group, and return the group's status when it has a result."""
    document = "#cloud-config\n" + json.dumps({"write_files": [{"path": FILE, "content": text}]})
    machines.shells[NODE].run("sudo proactl group push alpha -", stdin=document.encode())
    return wait_for(machines, NODE, "END", GROUP_STATUS, TIMEOUT)


def test_good_settings_are_kept(cluster):
    assert "applied on 1 of 1" in push(cluster, "kind: KubeletConfiguration\nmaxPods: 200\n")
    assert cluster.run(NODE, MAX_PODS) == "200"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        pytest.param("kind: KubeletConfig\n", "mine.yaml: each document needs", id="proa"),
        pytest.param(
            "kind: ClusterConfiguration\napiServer: [1]\n",
            "ClusterConfiguration: json: cannot unmarshal array",
            id="kubeadm",
        ),
        pytest.param(
            "kind: KubeletConfiguration\nmaxpods: 250\n",
            'KubeletConfiguration: strict decoding error: unknown field "maxpods"',
            id="typo",
        ),
        pytest.param(
            "kind: ClusterConfiguration\napiServer: {extraArgs: [{name: nothing, value: a}]}\n",
            "Kubernetes' API",
            id="api-server",
        ),
    ],
)
def test_a_cloud_config_with_a_mistake_is_undone(cluster, text, reason):
    output = push(cluster, text)
    assert reason in output
    assert "stopped: no other machine" in output
    assert "maxPods: 200" in cluster.run(NODE, f"sudo cat {FILE}")
    wait_for(cluster, NODE, READY, STATUS, TIMEOUT)


def test_a_load_balancer_and_a_replacement_for_kube_proxy(cluster):
    text = "kind: ClusterConfiguration\ncontrolPlaneEndpoint: localhost\nproxy: {disabled: true}\n"
    other_file = FILE.replace("mine", "other")
    installed = "sudo journalctl -u proa-kubernetes | grep -c 'installed the add-ons'"
    before = int(cluster.run(NODE, installed))
    kubectl(cluster, "-n kube-system delete daemonset/kube-proxy deployment/coredns")
    cluster.shells[NODE].run(f"sudo tee {other_file}", stdin=text.encode())
    wait_for(cluster, NODE, str(before + 1), installed, TIMEOUT)
    addons = kubectl(cluster, "-n kube-system get -o name daemonsets,deployments")
    assert addons == "deployment.apps/coredns"
    as_a_worker = f"sudo kubectl --tls-server-name={ENDPOINT} get --raw /livez"
    wait_for(cluster, NODE, "ok", as_a_worker)


def test_kubelet_starts_after_a_mistake_by_hand(cluster):
    cluster.run(NODE, f"echo 'maxPods: [' | sudo tee {FILE}")
    cluster.run(NODE, "sudo systemctl restart kubelet")
    wait_for(cluster, NODE, "ok", "curl -s http://127.0.0.1:10248/healthz")
    assert '"maxPods": 200' in cluster.run(NODE, "sudo cat /var/lib/kubelet/config.yaml")
    wait_for(cluster, NODE, "Kubernetes cannot use its settings", "sudo proactl status")
