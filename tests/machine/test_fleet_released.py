"""This version manages a fleet of 0.3.0, and updates it. Each test needs the ones before it."""

import json
import shutil
from pathlib import Path

import pytest

from proa.lab import owner_files
from proa.lab.owner_files import DOMAIN, edit, wait_for_version
from proa.wire import tasks
from support import laptop, released, rented

pytestmark = pytest.mark.machine

COMMIT = "74ae7d82"
CONFIG = "my-fleet/cloud-config.yaml"
VISIT_SHOP = f"curl -sS --cacert $SSL_CERT_FILE https://{DOMAIN}"


@pytest.fixture(scope="module")
def lab(stage):
    """Yield a laptop that has this version as `proa`, and 0.3.0 as `old-proa`."""
    old = released.sources(COMMIT)
    with rented.running(stage.site) as provider:
        provider.install_proa(str(old / "tests/support/laptop.py"), source=old / "src")
        shutil.copy(provider.laptop.home / "bin/proa", provider.laptop.home / "bin/old-proa")
        provider.install_proa(str(Path(laptop.__file__)))
        yield provider


def test_the_old_version_installs_two_machines_and_a_shop(lab):
    lab.type("old-proa init my-fleet", directory=".")
    owner_files.adapt(lab, check_seconds=20, health_seconds=90)
    for name in ("web-1", "web-2"):
        address = lab.rent_container(name)
        lab.type(f"old-proa install root@{address} --yes {name} --signing automatic")
    owner_files.write_shop(lab, print)
    lab.type(f"old-proa deploy ~/shop/compose.yaml web-1 web-2 --domain {DOMAIN}", "answers.")
    lab.type(f"proa ssh web-1 test -e {tasks.PROGRAM}", status=1)


def test_the_first_deployment_sends_proa_and_restarts_no_application(lab):
    planned = json.loads(lab.type("proa deploy --dry-run --json 2> /dev/null"))
    assert "cloud-config.yaml" not in {change["what"] for change in planned["changes"]}
    lab.type("proa deploy", "web-1  has Proa", "revision 1 is good; nothing has changed")
    lab.type("proa deploy", "Nothing has changed.")


def test_old_machines_get_changes_and_reject_outdated_checkouts(lab):
    lab.type("mkdir ~/behind && cp -r ~/my-fleet ~/shop ~/behind")
    edit(lab, "shop/compose.yaml", "VERSION: one", "VERSION: two")
    lab.type("proa deploy", "web-2  shop, revision 2 is good")
    lab.type("proa deploy", "lacks: shop, revision 2", status=14, directory="behind/my-fleet")
    edit(lab, CONFIG, "ca_certs:", "write_files: [{path: /etc/motd, content: Hello}]\nca_certs:")
    lab.type("proa deploy", "web-2  has cloud-config.yaml", "web-1  has cloud-config.yaml")
    lab.type("old-proa deploy", "this directory lacks", status=14, directory="behind/my-fleet")
    lab.type("old-proa apps", "web-2")
    lab.type(VISIT_SHOP, "two")


def test_a_further_machine_gets_the_old_release(lab):
    address = lab.rent_container("web-3")
    lab.type(f"proa install root@{address} --yes web-3", "web-3 runs Proa 1.0.0")
    lab.type("proa deploy", "Nothing has changed.")


def test_the_autopilot_updates_the_fleet_to_this_version(lab):
    try:
        wait_for_version(lab, "web-1", "1.0.1", seconds=3600)
        for name in ("web-2", "web-3"):
            wait_for_version(lab, name, "1.0.1")
    finally:
        lab.type("proa ssh web-1 'sudo journalctl -u proa-autopilot'; proa status", status=None)
    lab.type(f"proa ssh web-1 test -e {tasks.PROGRAM}")
    lab.type("proa deploy", "Nothing has changed.")
    edit(lab, "shop/compose.yaml", "VERSION: two", "VERSION: three")
    lab.type("proa deploy", "web-2  shop, revision 3 is good")
    lab.type(VISIT_SHOP, "three")
    lab.type("proa login", "Logged in")
