"""A machine with an update server: deploy by its name, and see the result on the server.

The tests continue one another.
"""

import json
import shlex
import time

import pytest

from proa.autopilot import apps as test_apps
from proa.autopilot.settings import AppSettings, MachineSettings
from proa.server.accounts import tokens
from proa.server.monitoring import apps as fleet_apps
from proa.server.monitoring import status, timeline
from proa.server.updates import machines as fleet_machines
from proa.ssh import machines as connections
from proa.ssh.address import Address
from proa.testbed import guest, process, up
from proa.testbed.machines import machine
from proa.wire.errors import UserError
from support import apps

pytestmark = [pytest.mark.machine, pytest.mark.slow]

NODE = "node"
ALIAS = "shop-1"
SECOND_ADDRESS = "10.0.3.7"


@pytest.fixture(scope="module")
def shop(site, release, tmp_path_factory):
    """Return a workstation that is logged in to the server of one approved machine."""
    port = machine.free_port()
    directory = tmp_path_factory.mktemp("workstation")
    server = site.serve(port=port, log=directory / "server.log", die_with_parent=True)
    try:
        with apps.running(site, release, [NODE]) as machines, pytest.MonkeyPatch.context() as patch:
            settings = up.update_conf(port, MACHINE_ALIAS=ALIAS)
            shell = machines.shells[NODE]
            shell.run("sudo tee /etc/proa/update.conf", stdin=settings.encode())
            link = "$(ip route show default | cut -d' ' -f5)"
            shell.run(f"sudo ip address add {SECOND_ADDRESS}/32 dev {link}")
            shell.run("sudo systemctl start proa-update.service")
            with site.fleet() as context:
                fleet_machines.approve_machines(context, [ALIAS])
                token = tokens.create_token(context, "deploy", tokens.Scope.VIEW).token
            shell.run("sudo systemctl start proa-update.service")
            patch.setenv("PROA_SERVER", f"http://127.0.0.1:{port}")
            patch.setenv("PROA_TOKEN", token)
            yield apps.Workstation(machines, directory / "shop")
    finally:
        process.stop(server)


@pytest.fixture(scope="module")
def ssh_options(shop, site):
    """Return options with which ssh reaches only the machine's second address."""
    address = guest.ssh_address(shop.machines.machines[NODE], site.ssh_key)
    jump = shlex.join(["ssh", *address.options, address.destination])
    return [
        f"-i{site.ssh_key}",
        f"-oProxyCommand=sh -c 'test %h = {SECOND_ADDRESS} && exec {jump} -W %h:%p'",
        f"-oUserKnownHostsFile={shop.directory.parent / 'known_hosts'}",
        "-oStrictHostKeyChecking=accept-new",
    ]


def wait_for_report(site, expected: list[tuple[int, str]]) -> None:
    """Wait for much less than the five minutes between two checks."""
    started = time.monotonic()
    while True:
        with site.fleet() as context:
            instances = fleet_apps.list_app_instances(context, app="shop").instances
        if [(instance.revision, instance.health) for instance in instances] == expected:
            print(f"reported after {time.monotonic() - started:.0f} s")
            return
        assert time.monotonic() < started + 90, instances
        time.sleep(0.5)


def test_a_deployment_by_name_is_soon_on_the_server(shop, site, ssh_options):
    shop.write({"web": apps.service(ports=["8080:8080"], environment={"VERSION": "1"})})
    output = shop.deploy(ALIAS, "--domain", "http://shop.localhost", *ssh_options)
    assert f"✓ {ALIAS}  shop, revision 1 is good" in output
    assert (shop.directory.parent / "known_hosts").read_text().startswith((ALIAS, "|1|"))
    wait_for_report(site, [(1, "healthy")])
    (row,) = json.loads(shop.proa("apps", "--json"))
    assert (row["machine"], row["urls"]) == (ALIAS, ["http://shop.localhost"])
    line = "App       shop, revision 1 is healthy; http://shop.localhost"
    assert line in shop.run(NODE, "sudo proactl status")


def test_a_stopped_service_makes_the_application_unhealthy(shop, site):
    shop.run(NODE, "sudo docker stop --time 0 shop-web-1")
    assert "shop, revision 1 is unhealthy: web does not" in shop.run(NODE, "sudo proactl status")
    wait_for_report(site, [(1, "unhealthy")])
    lines = shop.proa("status", "--fleet", status=4).splitlines()
    assert lines[:2] == [
        f"shop is down on {ALIAS}: web does not run.",
        f"  next: proa apps logs shop --on {ALIAS} --since 1h",
    ]
    assert not any("unhealthy" in line for line in lines)
    assert shop.proa("why", ALIAS).startswith("Wrong  shop is down: web does not run.")
    shop.run(NODE, "sudo proactl apps restart shop")
    wait_for_report(site, [(1, "healthy")])
    with site.fleet() as context:
        history = "\n".join(entry.text for entry in timeline.machine_history(context, ALIAS))
    for text in ("deployed as revision 1", "is down: web does", "restarted web", "works again"):
        assert text in history


def test_data_without_a_backup_gets_advice(shop, site, ssh_options):
    def advice() -> list[str]:
        with site.fleet() as context:
            return [one.id for one in status.fleet_status(context).advice]

    assert advice() == ["notifications"]
    web = apps.service(ports=["8080:8080"], environment={"VERSION": "1"}, volumes=["./data:/data"])
    shop.write({"web": web})
    shop.deploy(ALIAS, *ssh_options)
    wait_for_report(site, [(2, "healthy")])
    assert advice() == ["notifications", "backup"]


def test_another_host_at_the_reported_address_gets_nothing(shop, site, ssh_options):
    address = Address(
        ALIAS, ALIAS, tuple(ssh_options), machine_id="0" * 32, hosts=(SECOND_ADDRESS,)
    )
    with pytest.raises(UserError, match="another machine ID"), connections.connected([address]):
        pass

    # The host is known by its address, but the name belongs to another key.
    known_hosts = shop.directory.parent / "known_hosts"
    real_key = " ".join(known_hosts.read_text().split()[1:3])
    other_key = site.ssh_key.with_suffix(".pub").read_text().strip()
    known_hosts.write_text(f"{SECOND_ADDRESS} {real_key}\n{ALIAS} {other_key}\n")
    output = shop.deploy("--group", up.CHANNEL, *ssh_options, status=16)
    assert "Host key verification failed" in output
    known_hosts.unlink()


def test_a_removed_application_leaves_the_list(shop, site):
    shop.proa("apps", "remove", "shop")
    wait_for_report(site, [])


def test_the_autopilot_deploys_without_asking_an_authority(shop):
    node = shop.machines.machines[NODE]
    test_machine = guest.Guest(node, shop.machines.shells[NODE], print, timeout=300)
    app = AppSettings(file=shop.directory, domain="shop.example.org")
    test = MachineSettings(apps=(app,), network=True)
    assert test_apps.deploy_all(test_machine, test, "1.0.0", is_base=True) == ["with shop"]
    assert test_machine.problems() == []
    authorities = shop.run(NODE, "sudo grep '\"ca\"' /var/lib/proa/proxy/config/caddy.json")
    assert authorities.split() == ['"ca":', f'"{test_apps.NO_AUTHORITY}",']
    assert "shop.example.org" in shop.run(NODE, "cat /etc/proa/health.d/app-shop")
