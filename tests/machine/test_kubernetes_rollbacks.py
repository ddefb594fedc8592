"""A control plane leaves a bad release as quietly as it has started it."""

import pytest

from proa.lab import releases
from proa.lab.kubernetes import recipe
from proa.lab.machines import soft_reboot
from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, STATUS, TIMEOUT, VERSION, in_pod, kubectl
from proa.testbed import up

pytestmark = pytest.mark.machine

NODE = "node-1"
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


@pytest.fixture(scope="module")
def cluster(stage):
    config = kubernetes.prepare(stage, [VERSION], size=1)
    machines = stage.machines()
    kubernetes.start(stage, config, [NODE])
    wait_for(machines, NODE, "1 of 1 nodes Ready", STATUS, TIMEOUT)
    kubernetes.deploy(machines)
    soft_reboot.allow(machines.shells[NODE])
    return machines


@pytest.mark.parametrize(
    ("version", "files", "reason"),
    [
        pytest.param("1.1.0", SILENT_KUBELET, "kubelet has not reported", id="kubelet"),
        pytest.param("1.2.0", NO_NEW_NETWORKS, "pod-network", id="pod-network"),
    ],
)
def test_no_pod_notices_a_bad_release(stage, cluster, version, files, reason):
    releases.provide(stage.site, version, print, recipe([VERSION], files))
    before = kubernetes.processes(cluster.shells[NODE])
    up.publish(stage.site, version, deltas=0)
    cluster.run(NODE, "sudo systemctl start --no-block proa-update.service")
    status = wait_for(cluster, NODE, f"{version} has failed", "proactl reboot status", TIMEOUT)
    assert reason in status
    assert "1 of 1 nodes Ready" in kubernetes.wait_until_idle(cluster)
    assert cluster.run(NODE, ". /usr/lib/os-release; echo $VERSION_ID") == "1.0.0"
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
