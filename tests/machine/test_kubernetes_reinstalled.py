"""A control plane returns at its address: with the disk of a backup, or with an empty one."""

import json
import shutil
import subprocess

import pytest

from proa.lab.tours import kubernetes
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, PLANES, STATUS, TIMEOUT, VERSION, in_pod, kubectl
from proa.machine.cluster.members import REPLACE_SECONDS
from proa.testbed.machines import node
from support.kubernetes_nodes import wait_until_connected

pytestmark = pytest.mark.machine

FIRST, AGAIN, THIRD = PLANES
WHOLE = "3 of 3 nodes Ready, 3 of 3 control"


@pytest.fixture(scope="module")
def config(stage):
    """Start three control planes, and return their cloud-config."""
    config = kubernetes.prepare(stage, [VERSION])
    kubernetes.start(stage, config, PLANES)
    wait_for(stage.machines(), FIRST, WHOLE, STATUS, TIMEOUT)
    kubernetes.deploy(stage.machines())
    return config


def wait_for_own_api(machines, text, arguments):
    """Ask the API server of that machine, which has only its own etcd. kubectl would take any."""
    kubectl = f"sudo kubectl --server=https://{machines.machines[AGAIN].address}:6443"
    command = f"{kubectl} get --raw=/readyz && {kubectl} {arguments}"
    wait_for(machines, AGAIN, text, command, TIMEOUT)


def test_it_copies_what_its_backup_lacks(stage, config):
    machines = stage.machines()
    root = machines.machines[AGAIN].directory / node.ROOT
    backup = root.with_name("backup")
    machines.cut_power(AGAIN)
    subprocess.run(["cp", "-aT", root, backup], check=True)
    machines.start(AGAIN)
    wait_for_own_api(machines, "web", "get deployments")
    kubectl(machines, "create configmap after-the-backup")
    wait_for_own_api(machines, "after-the-backup", "get configmaps")

    machines.cut_power(AGAIN)
    shutil.rmtree(root)
    backup.rename(root)
    machines.start(AGAIN)
    wait_for_own_api(machines, "after-the-backup", "get configmaps")
    print(machines.run(AGAIN, "sudo journalctl --boot --unit=proa-kubernetes"))
    wait_for(machines, FIRST, WHOLE, STATUS, TIMEOUT)
    wait_for(machines, FIRST, "3 members, healthy", seconds=TIMEOUT)


def test_it_becomes_a_control_plane_again_after_a_new_installation(stage, config):
    machines = stage.machines()
    address = machines.machines[AGAIN].address
    machines.remove(AGAIN)
    machines.add(AGAIN, config + stage.kubernetes_lab().write_files(), address)
    machines.start(AGAIN)
    wait_for(machines, FIRST, "3 of 4 nodes Ready", STATUS, TIMEOUT)
    # Kubernetes now counts the absence anew, so the cluster's own etcd is the first to be whole.
    for name in (FIRST, THIRD):
        machines.run(name, "sudo systemctl restart proa-kubernetes")

    wait_for(machines, FIRST, WHOLE, STATUS, REPLACE_SECONDS + TIMEOUT)
    planes = json.loads(machines.run(FIRST, f"{STATUS} --json"))["control_planes"]
    (new,) = set(planes) - {FIRST, THIRD}
    assert new.startswith(f"{AGAIN}-")
    wait_for_own_api(machines, "web", "get deployments")
    for workload in ("deployment/web", "daemonset/shell"):
        kubectl(machines, f"rollout status --timeout=9m {workload}")
    # As a control plane, its kubelet has restarted before its own API server, and asks that again
    # after up to 90 seconds. Until then it knows no pods, while their status still says Ready.
    known_pods = f"sudo kubectl get --raw=/api/v1/nodes/{new}/proxy/pods"
    wait_for(machines, FIRST, '"name":"shell-', known_pods, 90)
    wait_until_connected(machines, machine=AGAIN, node=new)
    pages = in_pod(machines, new, "for _ in $(seq 12); do wget -qO- -T 5 http://web/; done")
    assert pages.splitlines() == [PAGE] * 12
