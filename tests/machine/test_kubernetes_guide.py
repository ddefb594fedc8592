"""The guide to Kubernetes as printed, up to the first update. Each test needs those before it."""

import json
import re
import ssl
from pathlib import Path

import pytest

from proa.lab import kubernetes, own_fleet
from proa.lab.own_fleet import edit, wait_for_version
from proa.lab.provider import FLEET
from proa.lab.services.kubernetes import programs, serving
from proa.lab.tours.kubernetes import PATIENCE, VERSION
from support import rented

pytestmark = pytest.mark.machine

GUIDE = Path(__file__).parents[2] / "docs/guides/kubernetes.md"
NAMES = ("web-1", "web-2", "web-3")


def as_printed(lab, start):
    """Return the commands of the guide that begin like this, with the lab's addresses and image."""
    text = GUIDE.read_text().replace("--image=nginx", "--image=web").replace("=80 ", "=80:8080 ")
    for number, address in enumerate(lab.addresses.values()):
        text = text.replace(f"192.0.2.1{number}", address)
    return re.findall(rf"(?m)^\$ ({start}.*)", text)


@pytest.fixture(scope="module")
def services(stage):
    with kubernetes.running(stage.site, [VERSION], print) as running:
        yield running


@pytest.fixture(scope="module")
def lab(stage, services):
    with rented.running(stage.site) as provider:
        kubectl = programs(stage.site.cache, VERSION, print) / "kubectl"
        (provider.laptop.home / "bin/kubectl").symlink_to(kubectl)
        yield provider


@pytest.fixture(scope="module")
def mirror(services):
    """Return the variables for a mirror that has the certificate of the lab's registry."""
    certificate = services.images.certificate
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, certificate.with_name("key.pem"))
    with serving(services.mirror, tls) as variables:
        yield variables


def adapt(lab, services, mirror):
    """Let the fleet get Kubernetes from the lab's mirror."""
    own_fleet.adapt(lab, check_seconds=60, health_seconds=400)
    with (lab.laptop.home / FLEET / "server.env").open("a") as variables:
        variables.writelines(f"{name}={url}\n" for name, url in mirror.items())
    config = f"{FLEET}/cloud-config.yaml"
    certificate = services.images.certificate.read_text()
    edit(lab, config, "trusted: [", f"trusted: [{json.dumps(certificate)}, ")
    edit(lab, config, "ca_certs:", f"{services.write_files()}ca_certs:")
    address = lab.rent_container(NAMES[0])
    trust = "tee -a /etc/ssl/certs/ca-certificates.crt"
    lab.type(f"echo '{certificate}' | ssh root@{address} {trust} > /dev/null")


def test_the_first_server_is_a_cluster(lab, services, mirror):
    lab.type(as_printed(lab, "proa init")[0], directory=".")
    lab.type(as_printed(lab, "sed")[0])
    adapt(lab, services, mirror)
    lab.type(f"echo web-1 | {as_printed(lab, 'proa install')[0]}", "web-1 runs Proa 1.0.0")
    lab.wait_for(as_printed(lab, "proa ssh")[0], "1 of 1 nodes Ready, 1 of 1 control", PATIENCE)
    lab.type(
        "proa ssh web-1 sudo kubectl -n kube-system rollout status --timeout=3m deploy/coredns"
    )


def test_three_servers_are_three_control_planes(lab):
    for number, name in enumerate(NAMES[1:], 1):
        lab.rent_container(name)
        command = as_printed(lab, "proa install")[number]
        lab.type(f"{command} --yes {name} --signing automatic", "updates from web-1")
    lab.wait_for(as_printed(lab, "proa ssh")[0], "3 of 3 nodes Ready, 3 of 3 control", PATIENCE)
    lab.type("proa deploy", "Nothing has changed.")


def test_kubectl_runs_an_application(lab):
    lab.type(as_printed(lab, "proa kubeconfig")[0], "Wrote the context proa")
    for command in as_printed(lab, "kubectl"):
        lab.type(command, "created")
    lab.type("kubectl rollout status --timeout=9m deployment/web")
    visit = f"curl -sS -m 5 http://{lab.addresses['web-2']}:30080/"
    lab.type(visit, status=28)
    edit(lab, f"{FLEET}/cloud-config.yaml", "proa: {", "proa: {firewall: [30080], ")
    lab.type("proa deploy", "web-1  has cloud-config.yaml")
    lab.wait_for(visit, kubernetes.PAGE, 60)


def test_a_fix_reaches_all_nodes_without_a_person(lab):
    lab.mirror.upload("openssl", fixes=["CVE-2099-0001"])
    lab.machines.run("web-1", "sudo systemctl start --no-block proa-autopilot")  # saves 15 minutes
    for name in NAMES:
        wait_for_version(lab, name, "1.0.1", seconds=3600)
    lab.wait_for(as_printed(lab, "proa ssh")[0], "3 of 3 nodes Ready, 3 of 3 control", PATIENCE)
    lab.type("kubectl rollout status --timeout=9m deployment/web")
