"""A worker rolls back releases with which its node is Ready, but its pods do not work."""

import json

import pytest

from proa.lab import releases
from proa.lab.kubernetes import recipe
from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, STATUS, TIMEOUT, VERSION, in_pod, kubectl
from proa.testbed import up

pytestmark = pytest.mark.machine

PLANE = "node-1"
WORKER = "node-2"

# In systemd-nspawn, the table would outlast a reboot.
DROP_FORWARDED_PACKETS = """\
[Service]
ExecStartPre=nft add table ip broken
ExecStartPre=nft add chain ip broken forward "{ type filter hook forward priority 0; policy drop; }"
ExecStopPost=nft delete table ip broken
"""
# Like many agents, it depends on a file of the host.
AGENT = {
    "name": "agent",
    "image": "web",
    "command": ["sh", "-c", "test ! -e /host/agent.conf && exec sleep inf"],
    "volumeMounts": [{"name": "etc", "mountPath": "/host"}],
}
DAEMON_SET = {
    "apiVersion": "apps/v1",
    "kind": "DaemonSet",
    "metadata": {"name": "agent"},
    "spec": {
        "selector": {"matchLabels": {"app": "agent"}},
        "template": {
            "metadata": {"labels": {"app": "agent"}},
            "spec": {
                "containers": [AGENT],
                "volumes": [{"name": "etc", "hostPath": {"path": "/etc"}}],
                "terminationGracePeriodSeconds": 1,
            },
        },
    },
}


@pytest.fixture(scope="module")
def cluster(stage):
    config = kubernetes.prepare(stage, [VERSION], size=1)
    machines = stage.machines()
    kubernetes.start(stage, config, [PLANE])
    wait_for(machines, PLANE, "1 member, healthy")
    machines.run(PLANE, "sudo systemctl mask --now proa-update.service")
    kubernetes.start(stage, config, [WORKER])
    wait_for(machines, PLANE, "2 of 2 nodes Ready", STATUS, TIMEOUT)
    kubernetes.deploy(machines)
    kubectl(machines, "delete poddisruptionbudget web")
    kubectl(machines, "apply -f -", json.dumps(DAEMON_SET))
    kubectl(machines, "rollout status --timeout=9m daemonset/agent")
    return machines


@pytest.mark.parametrize(
    ("version", "files", "reason"),
    [
        pytest.param(
            "1.1.0",
            {"/etc/systemd/system/kubelet.service.d/zz.conf": DROP_FORWARDED_PACKETS},
            "pod-network",
            id="pod-network",
        ),
        pytest.param("1.2.0", {"/etc/agent.conf": ""}, "DaemonSet default/agent", id="daemon-set"),
    ],
)
def test_a_release_that_breaks_pods_is_rolled_back(stage, cluster, version, files, reason):
    releases.provide(stage.site, version, print, recipe([VERSION], files))
    up.publish(stage.site, version, deltas=0)
    cluster.run(WORKER, "sudo systemctl start --no-block proa-update.service")
    status = wait_for(cluster, PLANE, f"{version} has failed", "proactl reboot status", TIMEOUT)
    assert reason in status
    assert "2 of 2 nodes Ready" in kubernetes.wait_until_idle(cluster)
    assert cluster.run(WORKER, ". /usr/lib/os-release; echo $VERSION_ID") == "1.0.0"
    kubectl(cluster, "rollout status --timeout=9m daemonset/agent")
    assert in_pod(cluster, WORKER, "wget -qO- -T 10 http://web/") == PAGE
