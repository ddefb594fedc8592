"""The tutorial as printed, and the days after it. Each test needs the ones before it."""

import json
import re
from pathlib import Path

import pytest
import yaml

from proa.lab import owner_files
from proa.lab.owner_files import DOMAIN, edit, wait_for_version
from proa.lab.services import images
from proa.lab.services.inbox import Inbox
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST
from support import rented

pytestmark = pytest.mark.machine

CONFIG = "my-fleet/cloud-config.yaml"
PSQL = "proa apps exec db postgres psql -U postgres -c"
TUTORIAL = Path(__file__).parents[2] / "docs/tutorial.md"


def as_printed(lab, number):
    """Return a command of the tutorial, with the lab's addresses."""
    command = re.findall(r"(?m)^\$ (proa .*)", TUTORIAL.read_text())[number]
    command = command.replace("backup@192.0.2.20", "core@192.0.2.11")
    return re.sub(r"192\.0\.2\.1(\d)", lambda ip: lab.addresses[f"web-{int(ip[1]) + 1}"], command)


@pytest.fixture(scope="module")
def lab(stage):
    with rented.running(stage.site) as provider:
        yield provider


@pytest.fixture(scope="module")
def inbox():
    with Inbox() as inbox:
        yield inbox


def test_the_first_machine_builds_its_release_and_runs_the_fleet(lab):
    lab.type(as_printed(lab, 0), directory=".")
    owner_files.adapt(lab, check_seconds=20, health_seconds=90)
    lab.give_checks_an_equal_share()
    lab.rent_container("web-1")
    lab.type(f"echo web-2 | {as_printed(lab, 1)}", "nothing was changed", status=2)
    assert not (lab.laptop.home / "my-fleet/proa-fleet.json").exists()
    lab.type(f"echo web-1 | INTERRUPT=1 {as_printed(lab, 1)}", "will be lost", status=130)


def test_a_repeated_installation_continues(lab):
    output = lab.type(as_printed(lab, 1), "web-1 runs Proa 1.0.0, the update server")
    assert "Building" not in output and "Nobody is notified" in output
    lab.type("proa status", "1.0.0 on 1")
    lab.type("proa ssh web-1 proactl status", "open: 22, 80, 443", "7762")
    keys = lab.type("proa ssh web-1 'sudo ls -R /var/lib/proa-{server,builder/home}/keys'")
    assert "builder.pem" in keys and "root.pem" not in keys and "targets.pem" not in keys


def test_the_shop_answers_by_https(lab):
    owner_files.write_shop(lab, print)
    lab.type(as_printed(lab, 2), f"https://{DOMAIN} answers.")


def test_the_webhook_and_the_heartbeat_get_a_test(lab, inbox):
    names = re.findall(r"(?m)^(PROA_\w+)=", TUTORIAL.read_text())
    for name, url in zip(names, (inbox.url, inbox.heartbeat_url), strict=True):
        lab.type(f"echo {name}={url.replace('127.0.0.1', HOST_SEEN_FROM_GUEST)} >> server.env")
    lab.type(as_printed(lab, 3), "PROA_WEBHOOK has arrived", "PROA_HEARTBEAT has arrived")
    assert inbox.messages[0]["kind"] == "test" and inbox.heartbeats


def test_the_second_machine_needs_a_decision_about_signing(lab):
    lab.rent_container("web-2")
    lab.type(f"{as_printed(lab, 5)} --yes web-2", "--signing automatic", status=1)
    lab.type(f"printf 'yes\\nweb-2\\n' | {as_printed(lab, 5)}", "a thief", "updates from web-1")


def test_deploy_sends_only_what_has_changed(lab):
    lab.type("proa deploy", "Nothing has changed.")
    edit(lab, "shop/compose.yaml", "VERSION: one", "VERSION: two")
    edit(lab, CONFIG, "write_files: [", "write_files: [{path: /etc/motd, content: Hello}, ")
    planned = json.loads(lab.type("proa deploy --dry-run --json 2> /dev/null"))
    assert [change["machine"] for change in planned["changes"]] == ["web-2", "web-1"]
    lab.type("proa deploy", "web-1  has cloud-config.yaml", "revision 2 is good")
    lab.type("proa ssh web-2 cat /etc/motd", "Hello")
    lab.type(f"curl -sS --cacert $SSL_CERT_FILE https://{DOMAIN}", "two")


def test_deploy_compares_with_what_the_machine_runs(lab):
    lab.type("proa apps rollback shop", "revision 1 is good")
    lab.type("proa deploy", "revision 3 is good")
    lab.type("chmod +x ~/shop/Dockerfile && proa deploy", "web-1  shop, revision")
    lab.type("proa ssh web-2 sudo rm /etc/proa/fleet/update.conf")
    lab.type("proa deploy", "web-2  has the update settings")
    lab.type("proa deploy", "Nothing has changed.")


def test_an_outdated_checkout_changes_nothing(lab):
    lab.type("mkdir ~/behind && cp -r ~/my-fleet ~/shop ~/behind")
    edit(lab, "shop/compose.yaml", "VERSION: two", "VERSION: two-and-a-half")
    lab.type("proa deploy", "revision 4 is good")
    edit(lab, "behind/shop/compose.yaml", "VERSION: two", "VERSION: two, OTHER: 1")
    for command in ("proa deploy", "proa deploy ../shop/compose.yaml"):
        lab.type(command, "lacks: shop, revision 4", status=14, directory="behind/my-fleet")
    lab.type(f"curl -sS --cacert $SSL_CERT_FILE https://{DOMAIN}", "two-and-a-half")


BROKEN_UNIT = {"name": "a.service", "command": "start", "content": "[Service]\nExecStart=false\n"}


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("ca_certs:", f"coreos: {json.dumps({'units': [BROKEN_UNIT]})}\nca_certs:", "a.service"),
        ("proa: {", "proa: {firewall: [22 from 192.0.2.1 immediately], ", "lock you out"),
    ],
    ids=["unit", "firewall"],
)
def test_a_bad_cloud_config_stops_at_one_machine(lab, old, new, reason):
    edit(lab, CONFIG, old, new)
    try:
        assert "web-1" not in lab.type("proa deploy", "web-2  has not kept", reason, status=4)
    finally:
        edit(lab, CONFIG, new, old)
    lab.type("proa deploy", "Nothing has changed.")


def test_the_shop_gets_a_backup(lab):
    key = lab.type(as_printed(lab, 4), "Permission denied", status=1).splitlines()[-1].strip()
    lab.machines.run("web-2", f"mkdir -p .ssh && echo {key} >> .ssh/authorized_keys")
    lab.type(as_printed(lab, 4), "The password of the backups of shop", "is good")
    lab.type("proa apps backup shop")
    assert lab.machines.run("web-2", "ls shop/snapshots")


def test_a_second_person_has_a_login_but_no_keys(lab):
    other = "PROA_HOME=$HOME/other LOGNAME=other proa"
    lab.type(f"{other} status", "proa login", status=15)
    lab.type(f"{other} login", " as other-")
    lab.type(f"{other} deploy", "Skipping shop", "Nothing has changed.")
    lab.type(f"{other} deploy --signing manual", "offline keys", status=3)
    lab.type("proa machines", "web-2")


def test_the_dashboard_opens_through_a_tunnel(lab):
    script = """
    proa dashboard > link & for i in $(seq 60); do grep -q http link && break; sleep 1; done
    curl -sSL -b '' -H 'Sec-Fetch-Dest: document' "$(cat link)" | grep -i 'log out'
    kill $!; wait $!
    """
    lab.type(script, "Log out")


def test_one_command_renews_the_keys(lab):
    lab.type("proa keys renew --publish --expires-root 60d")
    lab.type("proa status", "proa keys renew --publish", status=None)
    lab.type("proa keys renew --publish", "Changed the server")
    assert "renew" not in lab.type("proa status", status=None)


def test_a_fix_reaches_both_machines_without_a_person(lab):
    lab.mirror.upload("openssl", fixes=["CVE-2099-0001"])
    lab.type("proa ssh web-1 systemctl is-active proa-autopilot.timer")
    lab.machines.run("web-1", "sudo systemctl start --no-block proa-autopilot")  # saves 15 minutes
    try:
        wait_for_version(lab, "web-1", "1.0.1", seconds=2400)
        wait_for_version(lab, "web-2", "1.0.1")
    finally:
        lab.type("proa ssh web-1 'sudo journalctl -u proa-autopilot'; proa status", status=None)
    lab.type("proa autopilot", "CVE-2099-0001", "with shop")
    lab.type(f"curl -sS --cacert $SSL_CERT_FILE https://{DOMAIN}", "two")


def test_the_shop_runs_on_both_machines_and_reaches_its_database(lab):
    service = {
        "image": lab.hosting.registry.push(images.POSTGRES, "postgres:17"),
        "environment": {"POSTGRES_PASSWORD": "secret"},
        "volumes": ["data:/var/lib/postgresql/data"],
    }
    compose = yaml.safe_dump({"services": {"postgres": service}, "volumes": {"data": None}})
    (share,) = re.findall(r"(?s)```yaml\n(.*?)```", TUTORIAL.read_text())
    lab.laptop.write("db/compose.yaml", compose + share)
    lab.hosting.authority.set_records(DOMAIN, list(lab.addresses.values()))
    lab.type(as_printed(lab, 6), "revision 1 is good")
    lab.type(as_printed(lab, 7), f"https://{DOMAIN} answers.")
    connect_to_the_database(lab)


def test_the_database_moves_with_its_data_and_its_name(lab):
    lab.type(f"{PSQL} 'CREATE TABLE orders AS SELECT 4711'")
    lab.type(as_printed(lab, 8), "db runs on web-2")
    lab.type(f"{PSQL} 'TABLE orders'", "4711")
    connect_to_the_database(lab)


def connect_to_the_database(lab):
    for name in ("web-1", "web-2"):
        lab.type(f"proa apps exec --on {name} shop web nc -w 5 db.service.internal 5432 -e true")


def test_a_third_server_with_a_real_kernel_gets_the_current_release(lab):
    # With a check every 20 s, checks would take most of the emulated processor.
    edit(lab, "my-fleet/server.env", "PROA_SERVE_OPTIONS=--check-interval 20s\n", "")
    lab.type("proa deploy")
    lab.rent_virtual_machine("web-3")
    command = f"echo web-3 | proa install root@{lab.addresses['web-3']}"
    assert "thief" not in lab.type(command, "web-3 runs Proa 1.0.1")
    lab.type("proa status", "1.0.1 on 3")
    lab.wait_for("proa ssh web-3 proactl cluster status", "3 members, healthy", 300)
