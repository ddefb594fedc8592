"""The proxy renews certificates, reloads and is replaced, while visitors send requests."""

import time

import pytest

from proa.lab import hosting
from proa.lab.machines import cluster
from proa.lab.services import images, visitors

pytestmark = pytest.mark.machine

DOMAIN = "hello.example.org"
NAMES = ("web-1", "web-2")
VALIDITY = 120

# A byte at the end does not change what the program does. A quiet update also empties /run/proa.
OTHER_CADDY = """sudo sh -ec '
cp /usr/bin/caddy /var/tmp/caddy
echo >> /var/tmp/caddy
mount --bind /var/tmp/caddy /usr/bin/caddy
rm /run/proa/proxy-image
systemctl restart proa-apps-boot.service
'"""
# The next Caddy waits three seconds for a file of the certificate, as on a busy disk.
SLOW_CERTIFICATE = f"""
cd /var/lib/proa/proxy/data/hello/certificates/*/{DOMAIN}
cp {DOMAIN}.json saved
mkfifo pipe
mv pipe {DOMAIN}.json
systemd-run --same-dir sh -c 'exec > {DOMAIN}.json; mv saved {DOMAIN}.json; sleep 3; cat *.json'
"""
# The proxy starts as after months without power. No renewal can replace the copy for "unused".
LONG_PAUSE = f"""
docker stop proa-proxy
cd /var/lib/proa/proxy/data/hello
rm -f last_clean.json
cd certificates/*/{DOMAIN}
openssl req -x509 -key {DOMAIN}.key -out {DOMAIN}.crt -subj /CN={DOMAIN} \\
  -addext subjectAltName=DNS:{DOMAIN} -not_before 20200101000000Z -not_after 20200401000000Z
install -D {DOMAIN}.crt ../unused/unused.crt
docker start proa-proxy
"""
PROXIES = "sudo docker ps --all --filter name=proa-proxy --format '{{.Names}} {{.Image}}'"


@pytest.fixture(scope="module")
def lab(stage, release):
    """Deploy to two machines. The authority reaches only the second one."""
    stage.cluster = cluster.create(stage.site, release)
    with hosting.running(stage.cluster, print, VALIDITY) as lab:
        lab.start(NAMES)
        lab.point(DOMAIN, ["web-2"])
        image = lab.registry.push(images.HELLO, "hello:1")
        lab.workstation.write("hello/compose.yaml", f"services: {{web: {{image: '{image}'}}}}")
        options = f"--domain {DOMAIN} --acme-directory {lab.authority.url}"
        done = lab.workstation.run(f"proa deploy hello web-1 web-2 {options}")
        assert done.stdout.endswith(f"https://{DOMAIN} answers.\n"), done.stdout
        yield lab


def test_both_machines_renew_their_certificates_before_they_expire(lab):
    servers = [lab.server(DOMAIN, name) for name in NAMES]
    first = {hosting.wait_for_certificate(server, 20) for server in servers}
    assert len(first) == 2
    end = time.monotonic() + VALIDITY
    with visitors.visiting(servers, pause=1) as record:
        while first & {hosting.wait_for_certificate(server, 0) for server in servers}:
            assert time.monotonic() < end
            time.sleep(2)
    print(record)
    assert record.failures == []


def test_a_reload_for_another_domain_drops_no_new_connection(lab):
    server = lab.server(DOMAIN, "web-1")
    hosting.wait_for_certificate(server, 20)
    domains = f"--domain {DOMAIN} --domain http://other.example.org"
    with visitors.visiting([server] * 3, pause=0, keep_alive=False) as record:
        done = lab.workstation.run(f"proa deploy hello web-1 {domains}")
    print(record)
    assert "revision 2 is good" in done.stdout
    assert record.failures == []


def test_another_caddy_takes_over_without_a_failed_request(lab):
    server = lab.server(DOMAIN, "web-1")
    hosting.wait_for_certificate(server, 20)
    before = lab.machines.run("web-1", PROXIES).split()
    lab.machines.shells["web-1"].run("sudo sh -e", stdin=SLOW_CERTIFICATE.encode())
    with visitors.visiting([server] * 3, pause=0, keep_alive=False) as record:
        lab.machines.run("web-1", OTHER_CADDY, timeout=300)
    print(record)
    assert record.failures == []
    name, image = lab.machines.run("web-1", PROXIES).split()
    assert name == before[0] == "proa-proxy"
    assert image != before[1]
    assert before[1] not in lab.machines.run(
        "web-1", "sudo docker images --format '{{.Repository}}:{{.Tag}}'"
    )


def test_long_expired_certificates_are_renewed_and_not_deleted(lab):
    lab.machines.shells["web-2"].run("sudo sh -e", stdin=LONG_PAUSE.encode())
    hosting.wait_for_certificate(lab.server(DOMAIN, "web-2"), 50)
    assert lab.machines.run("web-2", "sudo find /var/lib/proa/proxy -name unused.crt")
