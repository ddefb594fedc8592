"""A fleet with Kubernetes loses its only machine."""

import pytest

from proa.lab.tours.kubernetes import TIMEOUT
from proa.machine.kubernetes.backup import SNAPSHOTS
from proa.machine.kubernetes.model import PKI
from support import kubernetes_fleet
from support.kubernetes_fleet import as_printed

pytestmark = pytest.mark.machine

READY = "1 of 1 nodes Ready, 1 of 1 control"


def copy_a_snapshot(lab):
    # The first one is due ten minutes after the cluster was founded.
    lab.machines.run("web-1", f"sudo touch -d -1hour {PKI}/ca.key; sudo rm -rf {SNAPSHOTS}")
    copy = f"""proa ssh web-1 "sudo sh -c 'cat {SNAPSHOTS}/*.db'" > ~/kubernetes.db"""
    lab.wait_for(f"{copy} && echo copied", "copied", TIMEOUT)


def test_the_new_first_machine_starts_an_empty_cluster_that_takes_a_snapshot(stage):
    with kubernetes_fleet.running(stage.site) as lab:
        lab.type(as_printed(lab, "sed")[0])
        lab.type(f"echo web-1 | {as_printed(lab, 'proa install')[0]}", "web-1 runs Proa 1.0.0")
        lab.wait_for("proa ssh web-1 proactl kubernetes status", READY, TIMEOUT)
        lab.type("proa backup proa.backup --no-releases")
        lab.type("proa kubeconfig && kubectl create deployment web --image=web")
        lab.type("kubectl rollout status --timeout=9m deployment/web")
        copy_a_snapshot(lab)
        lab.machines.remove("web-1")

        address = kubernetes_fleet.rent_builder(lab, "web-2")
        install = f"proa install root@{address} --yes web-2"
        lab.type(f"{install} --restore proa.backup", "starts again empty")
        lab.type("proa machines remove web-1")
        lab.wait_for("proa ssh web-2 proactl kubernetes status", READY, TIMEOUT)
        lab.type("proa kubeconfig && kubectl get nodes", "web-2")

        assert "starts again" not in lab.type(install)
        lab.type("proa ssh web-2 proactl kubernetes status", READY)

        lab.type("proa ssh web-2 'cat > kubernetes.db' < ~/kubernetes.db")
        lab.type("proa ssh web-2 sudo proactl kubernetes restore kubernetes.db --yes")
        lab.wait_for("kubectl delete node web-1", "deleted", TIMEOUT)
        lab.wait_for("kubectl get pods -o wide | grep ' web-2 '", "Running", TIMEOUT)
        lab.wait_for("proa ssh web-2 proactl kubernetes status", READY, TIMEOUT)
