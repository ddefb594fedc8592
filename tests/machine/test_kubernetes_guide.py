"""The guide to Kubernetes as printed, up to the first update. Each test needs those before it."""

import pytest

from proa.lab.owner_files import wait_for_version
from proa.lab.tours.kubernetes import TIMEOUT
from support import kubernetes_fleet
from support.kubernetes_fleet import NAMES, as_printed

pytestmark = pytest.mark.machine


@pytest.fixture(scope="module")
def lab(stage):
    with kubernetes_fleet.running(stage.site) as provider:
        yield provider


def test_the_first_server_is_a_cluster(lab):
    lab.type(as_printed(lab, "sed")[0])
    lab.type(f"echo web-1 | {as_printed(lab, 'proa install')[0]}", "web-1 runs Proa 1.0.0")
    lab.wait_for(as_printed(lab, "proa ssh")[0], "1 of 1 nodes Ready, 1 of 1 control", TIMEOUT)
    lab.type(
        "proa ssh web-1 sudo kubectl -n kube-system rollout status --timeout=3m deploy/coredns"
    )


def test_three_servers_are_three_control_planes(lab):
    kubernetes_fleet.install_the_others(lab)
    kubernetes_fleet.wait_for_three_control_planes(lab)
    lab.type("proa deploy", "Nothing has changed.")


def test_dns_does_not_depend_on_the_first_server(lab):
    pods = "proa ssh web-1 sudo kubectl -n kube-system get pods -l k8s-app=kube-dns -o wide"
    lab.wait_for(f"{pods} | grep '1/1 .* web-[23] '", "Running", 300)


def test_kubectl_runs_an_application(lab):
    kubernetes_fleet.run_the_application(lab)


def test_a_fix_reaches_all_nodes_without_a_person(lab):
    lab.mirror.upload("openssl", fixes=["CVE-2099-0001"])
    lab.machines.run("web-1", "sudo systemctl start --no-block proa-autopilot")  # saves 15 minutes
    for name in NAMES:
        wait_for_version(lab, name, "1.0.1", seconds=3600)
    kubernetes_fleet.wait_for_three_control_planes(lab)
    lab.type("kubectl rollout status --timeout=9m deployment/web")
