"""A machine of 0.2.0 is updated, gets an application and the firewall, and is rolled back.

The tests share the machine, and each needs those before it.
"""

import subprocess

import pytest

from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions
from proa.testbed import site, up
from support import apps, released

pytestmark = pytest.mark.machine

COMMIT = released.WITHOUT_APPLICATIONS[-1]
OLD = released.VERSION
NEW = "1.0.0"
WEB = "web-1"
DOMAIN = "shop.localhost"
CONFIG = """\
#cloud-config
coreos:
  update: {{group: alpha, server: "http://10.0.2.2:{port}/v1/update/", reboot-strategy: "off"}}
"""
FIREWALL = b"#cloud-config\nproa: {firewall: [80, 443]}\n"


@pytest.fixture(scope="module")
def shop(stage, release, tmp_path_factory):
    releases.make_keys(stage.site)
    image = released.release(released.OldSite(stage.site.home, stage.site.cache, COMMIT))
    for directory in (image, release):
        stage.site.proa("publish", directory, "--no-payloads")
    stage.site.proa("channel", "set", "alpha", NEW)
    port = site.server_port()
    log = stage.site.home / "server.log"
    stage.server = stage.site.serve(port=port, log=log, die_with_parent=True)
    stage.cluster = cluster.create(stage.site, image)
    add_stranger = ["ip", "address", "add", "10.0.2.200/24", "dev", "br0"]
    subprocess.run([*stage.cluster.network.enter(), *add_stranger], check=True)
    stage.cluster.add(WEB, CONFIG.format(port=port))
    stage.cluster.start(WEB)
    stage.machine = stage.cluster.machines[WEB]
    stage.shell = stage.cluster.shells[WEB]
    up.wait_for_boot(*stage.current(), print)
    apps.prepare(stage.cluster, WEB)
    stage.run(actions.STOP_TIMER)
    return apps.Workstation(stage.cluster, tmp_path_factory.mktemp("workstation") / "shop")


def write(shop, version):
    web = apps.service(ports=["8080"], environment={"VERSION": version}, volumes=["data:/data"])
    private = apps.service(ports=["8081:8080"])
    shop.write({"web": web, "private": private}, volumes={"data": None})


def open_ports(shop):
    """Return those ports of the application to which another machine can connect."""
    address = shop.machines.machines[WEB].address
    connect = [*shop.machines.network.enter(), "timeout", "2", "bash", "-c"]
    return {
        port
        for port in (443, 8081)
        if subprocess.call([*connect, f": </dev/tcp/{address}/{port}"]) == 0
    }


def assert_serves(shop, version):
    assert shop.get(WEB, DOMAIN) == version
    assert shop.get(WEB, DOMAIN, "/file/data/order") == "paid"
    assert open_ports(shop) == {443}
    assert shop.run(WEB, "sudo proactl health") == "healthy"


def test_the_old_release_is_rejected_with_a_hint(shop):
    write(shop, "1")
    output = shop.deploy(WEB, "--domain", f"{DOMAIN}=web", status=1)
    assert "the release of web-1 is too old for applications" in output


def test_the_updated_machine_runs_an_application_behind_the_firewall(stage, shop):
    stage.run("sudo proactl update", timeout=600)
    actions.reboot_into(stage, NEW)
    shop.deploy(WEB, "--domain", f"{DOMAIN}=web")
    shop.proa("apps", "exec", "shop", "web", "sh", "-c", "echo paid > /data/order")
    assert open_ports(shop) == {443, 8081}
    stage.shell.run("sudo proactl config apply -", stdin=FIREWALL)
    assert_serves(shop, "1")


def test_both_keep_working_after_a_rollback(stage, shop):
    stage.run("sudo proactl rollback")
    actions.reboot_into(stage, OLD)
    stage.run(actions.STOP_TIMER)
    assert_serves(shop, "1")


def test_after_the_second_update_a_deployment_loses_no_request(stage, shop):
    stage.run("sudo proactl update --force", timeout=600)
    actions.reboot_into(stage, NEW)
    assert_serves(shop, "1")
    write(shop, "2")
    with shop.visitors(WEB, DOMAIN) as result:
        assert "revision 2 is good" in shop.deploy()
    assert (result["failures"], result["answers"]) == ([], ["1", "2"])
    assert_serves(shop, "2")
