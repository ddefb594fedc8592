"""A new fleet that can get Kubernetes from the lab, and the commands of its guide."""

import contextlib
import json
import re
import ssl
from pathlib import Path

from proa.lab import kubernetes, owner_files
from proa.lab.owner_files import edit
from proa.lab.provider import FLEET
from proa.lab.services.kubernetes import programs, serving
from proa.lab.tours.kubernetes import TIMEOUT, VERSION
from proa.wire.kubernetes import SUGGESTED
from support import rented

GUIDE = Path(__file__).parents[2] / "docs/guides/kubernetes.md"
NAMES = ("web-1", "web-2", "web-3")
CONFIG = f"{FLEET}/cloud-config.yaml"
_REGISTRY_CERTIFICATE = "registry.crt"


def guide():
    """Return the text of the guide, with the lab's version of Kubernetes."""
    return GUIDE.read_text().replace(f'"{SUGGESTED}"', f'"{VERSION}"')


def as_printed(lab, start):
    """Return the commands of the guide that begin like this, with what the lab has."""
    text = guide().replace("--image=nginx", "--image=web").replace("=80 ", "=80:8080 ")
    for number, address in enumerate(lab.addresses.values()):
        text = text.replace(f"192.0.2.1{number}", address)
    return re.findall(rf"(?m)^\$ ({start}.*)", text)


@contextlib.contextmanager
def running(site):
    """Yield a provider after `proa init`. The first server is rented, but not installed."""
    with (
        kubernetes.running(site, [VERSION], print) as services,
        rented.running(site) as lab,
        serving(services.mirror, _tls_of_the_registry(services)) as mirror,
    ):
        (lab.laptop.home / "bin/kubectl").symlink_to(
            programs(site.cache, VERSION, print) / "kubectl"
        )
        lab.type(as_printed(lab, "proa init")[0], directory=".")
        _adapt(lab, services, mirror)
        rent_builder(lab, NAMES[0])
        yield lab


def rent_builder(lab, name):
    """Rent a server that trusts the mirror of Kubernetes, and return its address."""
    address = lab.rent_container(name)
    trust = "tee -a /etc/ssl/certs/ca-certificates.crt"
    lab.type(f"ssh root@{address} {trust} < ~/{_REGISTRY_CERTIFICATE} > /dev/null")
    return address


def install_the_others(lab):
    for number, name in enumerate(NAMES[1:], 1):
        lab.rent_container(name)
        command = as_printed(lab, "proa install")[number]
        lab.type(f"{command} --yes {name} --signing automatic", "updates from web-1")


def wait_for_three_control_planes(lab):
    lab.wait_for(as_printed(lab, "proa ssh")[0], "3 of 3 nodes Ready, 3 of 3 control", TIMEOUT)


def run_the_application(lab):
    """Run the guide's application, and reach it from outside once the firewall allows it."""
    lab.type(as_printed(lab, "proa kubeconfig")[0], "Wrote the context proa")
    for command in as_printed(lab, "kubectl"):
        lab.type(command, "created")
    lab.type("kubectl rollout status --timeout=9m deployment/web")
    visits = [f"curl -sS -m 5 http://{lab.addresses[name]}:30080/" for name in NAMES]
    lab.type(visits[1], status=28)
    edit(lab, CONFIG, "proa: {", "proa: {firewall: [30080], ")
    lab.type("proa deploy", "web-1  has cloud-config.yaml")
    for visit in visits:
        lab.wait_for(visit, kubernetes.PAGE, 60)
        # Most of these go to a pod on another node.
        lab.type(f"for i in 1 2 3 4 5 6; do {visit} || exit; done")


def _tls_of_the_registry(services):
    certificate = services.images.certificate
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, certificate.with_name("key.pem"))
    return tls


def _adapt(lab, services, mirror):
    owner_files.adapt(lab, check_seconds=60, health_seconds=400)
    with (lab.laptop.home / FLEET / "server.env").open("a") as variables:
        variables.writelines(f"{name}={url}\n" for name, url in mirror.items())
    certificate = services.images.certificate.read_text()
    edit(lab, CONFIG, "trusted: [", f"trusted: [{json.dumps(certificate)}, ")
    edit(lab, CONFIG, "ca_certs:", f"{services.write_files()}ca_certs:")
    lab.laptop.write(_REGISTRY_CERTIFICATE, certificate)
