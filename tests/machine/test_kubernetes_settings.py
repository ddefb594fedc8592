"""Mistakes in /etc/proa/kubernetes.d stop at one machine, and never keep its node down."""

import json

import pytest

from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import STATUS, TIMEOUT, VERSION, kubectl
from proa.machine.kubernetes.model import ENDPOINT

pytestmark = pytest.mark.machine

NODE = "node-1"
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
    kubectl(machines, "-n kube-system rollout status --timeout=9m deployment/coredns")
    return machines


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
    kubectl(cluster, "-n kube-system delete daemonset/kube-proxy deployment/coredns")
    cluster.shells[NODE].run(f"sudo tee {other_file}", stdin=text.encode())
    installed = "sudo journalctl -u proa-kubernetes | grep -c 'installed the add-ons'"
    wait_for(cluster, NODE, "2", installed, TIMEOUT)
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
