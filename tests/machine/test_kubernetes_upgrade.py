"""A cluster moves to the next minor version, and returns to a snapshot."""

import pytest

from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, STATUS, TIMEOUT, in_pod, kubectl
from proa.machine.kubernetes.backup import SNAPSHOTS

pytestmark = pytest.mark.machine

PLANE = "node-1"
WORKER = "node-2"


@pytest.fixture(scope="module")
def cluster(stage):
    config = kubernetes.prepare(stage, ["1.33", "1.34"], size=1)
    machines = stage.machines()
    kubernetes.start(stage, config, [PLANE])
    wait_for(machines, PLANE, "1 member, healthy")
    kubernetes.start(stage, config, [WORKER])
    wait_for(machines, PLANE, "Kubernetes 1.33: 2 of 2 nodes Ready", STATUS, TIMEOUT)
    kubernetes.deploy(machines)
    return machines


def upgrade(cluster, version):
    return cluster.run(PLANE, f"sudo proactl kubernetes upgrade {version} 2>&1", check=False)


def test_an_upgrade_does_not_skip_a_version(cluster):
    assert "runs 1.33, and cannot skip 1.34" in upgrade(cluster, "1.35")


def test_an_upgrade_waits_for_a_node_that_is_not_ready(cluster):
    cluster.run(WORKER, "sudo systemctl stop kubelet")
    wait_for(cluster, PLANE, "1 of 2 nodes Ready", STATUS, TIMEOUT)
    assert f"0 of 2 nodes done; it waits: {WORKER} is not Ready" in upgrade(cluster, "1.34")
    cluster.run(WORKER, "sudo systemctl start kubelet")


def test_all_nodes_get_the_next_version(cluster):
    for name in (PLANE, WORKER):
        role = "control plane" if name == PLANE else "worker       "
        wait_for(cluster, PLANE, f"{name}  {role}  v1.34", STATUS, TIMEOUT)
    assert "upgrade" not in kubernetes.wait_until_idle(cluster)
    assert "v1.33" not in kubectl(cluster, "get pods --all-namespaces -o jsonpath={..spec..image}")
    kubectl(cluster, "rollout status --timeout=9m deployment/web")
    assert in_pod(cluster, WORKER, "wget -qO- -T 10 http://web/") == PAGE
    assert "the update server has no Kubernetes 1.35" in upgrade(cluster, "1.35")


def test_old_certificates_are_renewed(cluster):
    served = (
        "openssl s_client -connect 127.0.0.1:6443 < /dev/null 2>&1 | openssl x509 -serial -noout"
    )
    old = cluster.run(PLANE, served)
    pod = f"-n kube-system pod/kube-apiserver-{PLANE}"
    old_pod = kubectl(cluster, f"get {pod} -o jsonpath={{.metadata.uid}}")
    issued = "/var/lib/proa/kubernetes/issued.json"
    cluster.run(PLANE, f"sudo jq '.time -= 250 * 86400' {issued} > issued; sudo cp issued {issued}")
    wait_for(cluster, PLANE, "serial=", f"{served} | grep -v {old}", TIMEOUT)
    # The old API server reads the new certificate, too, before kubelet replaces it.
    state = "-o custom-columns=:metadata.uid,:status.containerStatuses[0].ready"
    wait_for(cluster, PLANE, "true", f"sudo kubectl get {pod} {state} | grep -v {old_pod}", TIMEOUT)
    wait_for(cluster, PLANE, "Ready", "sudo kubectl get nodes", TIMEOUT)


def test_a_snapshot_brings_back_what_was_deleted(cluster):
    kubectl(cluster, "create configmap precious")
    # The first snapshot is due ten minutes after the cluster was founded.
    cluster.run(PLANE, f"sudo rm -rf {SNAPSHOTS}; sudo touch -d -1hour /etc/kubernetes/pki/ca.key")
    snapshot = wait_for(cluster, PLANE, ".db", f"sudo find {SNAPSHOTS} -name '*.db'")
    kubectl(cluster, "delete configmap precious")
    cluster.run(PLANE, f"sudo proactl kubernetes restore {snapshot} --yes", timeout=300)
    wait_for(cluster, PLANE, "precious", "sudo kubectl get configmaps", TIMEOUT)
    wait_for(cluster, PLANE, "2 of 2 nodes Ready, 1 of 1 control", STATUS, TIMEOUT)
