"""`proa.apps` and automatic updates, in a cluster of two machines with a real registry.

The tests continue one another.
"""

import contextlib
import json
import re
import time
from dataclasses import dataclass

import pytest
import yaml

from proa.lab.machines import cluster
from proa.lab.services import images, registry
from proa.lab.tours.cluster import wait_for
from proa.testbed import process
from proa.testbed.site import server_port
from support import apps

pytestmark = pytest.mark.machine

NAMES = ("web-1", "web-2")
DOMAIN = "shop.localhost"
PASSWORD = "correct-horse-battery"

# VERSION comes from the image. A file in /flags breaks a version on one machine.
_SERVE = """\
echo "the password is $$PASSWORD"; [ ! -e /flags/$$VERSION ] || exit 1
mkdir -p /www; echo $$VERSION $$(cat /motto) > /www/index.html; exec httpd -f -p 8080 -h /www"""


@dataclass
class Shop:
    """A cluster with an application, its registry, and its owner's workstation."""

    workstation: apps.Workstation
    registry: registry.Registry
    image: str = ""

    def run(self, name, command, *, check=True):
        return self.workstation.run(name, command, check=check)

    def wait_for(self, name, text, command):
        return wait_for(self.workstation.machines, name, text, command, 300)

    def release(self, version):
        """Move the tag."""
        self.image = self.registry.push(images.BUSYBOX, "shop:1", {"VERSION": version})

    def compose(self, **keys):
        shared = {"image": self.image, "stop_grace_period": "0s"}
        web = {
            **shared,
            "command": ["sh", "-c", _SERVE],
            "ports": ["8080"],
            "environment": {"PASSWORD": "${PASSWORD}"},
            "volumes": ["./motto:/motto:ro", "/srv/flags:/flags:ro"],
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
            **keys,
        }
        job = ["sh", "-c", "echo $$VERSION >> /data/log"]
        migrate = {**shared, "command": job, "volumes": ["data:/data"]}
        project = {"services": {"web": web, "migrate": migrate}, "volumes": {"data": None}}
        return yaml.safe_dump(project)

    def declaration(self, motto, **keys):
        entry = {
            "name": "shop",
            "compose": self.compose(**keys),
            "files": {"motto": motto},
            "secrets": [".env"],
            "domain": DOMAIN,
            "auto_update": True,
        }
        return {"proa": {"apps": [entry]}}

    def push(self, document, until="applied on 2 of 2"):
        text = f"#cloud-config\n{yaml.safe_dump(document)}"
        shell = self.workstation.machines.shells["web-1"]
        shell.run("sudo proactl group push stable -", stdin=text.encode())
        return self.group_shows(until)

    def group_shows(self, text):
        return self.wait_for("web-1", text, "sudo proactl group status stable")

    def answers(self):
        return [self.workstation.get(name, DOMAIN) for name in NAMES]

    def jobs(self, name):
        return self.run(name, "sudo cat /var/lib/docker/volumes/shop_data/_data/log").split()

    def view(self, name):
        (view,) = json.loads(self.run(name, "sudo proactl apps --json"))
        return view

    def history(self, name):
        return json.loads(self.run(name, "sudo proactl apps history shop --json"))

    def running(self, name):
        return next(revision for revision in self.history(name) if revision["current"])

    def open_window(self, *names):
        """Let a window of ten minutes open in a few seconds."""
        start = time.strftime("%H:%M:%S UTC", time.gmtime(time.time() + 5))
        for name in names:
            self.set_window(name, f"{start} +10m")

    def close_window(self):
        for name in NAMES:
            self.set_window(name, "2099-01-01 +1h")

    def set_window(self, name, window):
        line = f'REBOOT_WINDOWS=\\"{window}\\"'
        self.run(name, f'echo "{line}" | sudo tee --append /etc/proa/update.conf')

    def wait_for_updater(self, name):
        self.wait_for(name, "=inactive", "systemctl show --property=ActiveState proa-app-updates")

    def turns(self):
        return self.run("web-1", "etcdctl get --prefix --keys-only /proa/reboots/")

    def outage_command(self):
        rule = f"tcp dport {self.registry.port} reject with tcp reset"
        chain = f"chain out {{ type filter hook output priority 0; {rule}; }}"
        return f"nft 'table inet outage {{ {chain}; }}'"

    @contextlib.contextmanager
    def outage(self):
        for name in NAMES:
            self.run(name, f"sudo {self.outage_command()}")
        try:
            yield
        finally:
            for name in NAMES:
                self.run(name, "sudo nft delete table inet outage")


@pytest.fixture(scope="module")
def shop(site, release, tmp_path_factory):
    directory = tmp_path_factory.mktemp("declared")
    port = server_port()
    with contextlib.ExitStack() as stack:
        started = stack.enter_context(registry.running(directory / "registry", site.cache, print))
        server = site.serve(port=port, log=directory / "server.log", die_with_parent=True)
        stack.callback(process.stop, server)
        config = site.proa("cluster", "new", "--size=1", f"--url=http://10.0.2.2:{port}")
        trust = yaml.safe_dump({"ca_certs": {"trusted": [started.certificate.read_text()]}})
        machines = cluster.create(site, release)
        stack.callback(machines.stop)
        for name in NAMES:
            machines.add(name, f"{config}\n{trust}")
            machines.start(name)
            wait_for(machines, name, f"{name}  ")
        (directory / "shop").mkdir()
        shop = Shop(apps.Workstation(machines, directory / "shop"), started)
        shop.close_window()
        shop.release("1")
        yield shop


def test_nothing_runs_on_a_machine_without_applications(shop):
    units = "proa-apps.service proa-app-updates.timer proa-app-updates.path"
    states = shop.run("web-1", f"systemctl is-active {units}", check=False)
    assert states.split() == ["inactive"] * 3


def test_a_declared_application_waits_for_its_secrets(shop):
    shop.push(shop.declaration("first"))
    listed = shop.workstation.proa("apps", "--on", "web-1", "--on", "web-2")
    assert len(re.findall(r"waiting +it waits for \.env; .* --only-secrets", listed)) == 2

    directory = shop.workstation.directory
    (directory / "compose.yaml").write_text(shop.compose())
    (directory / "motto").write_text("by hand")
    (directory / ".env").write_text(f"PASSWORD={PASSWORD}\n")
    output = shop.workstation.deploy(*NAMES, "--only-secrets")
    assert "✓ web-2  shop, revision 1 is good" in output
    assert shop.answers() == ["1 first"] * 2
    assert shop.running("web-1")["user"] == "cloud-config"
    keys = {shop.run(name, "sudo cat /var/lib/proa/apps/shop/keys.json") for name in NAMES}
    assert len(keys) == 1


def test_all_machines_of_a_push_get_the_same_digests(shop):
    shop.release("2")
    shop.run("web-2", "sudo systemctl stop proa-cluster")
    shop.push(shop.declaration("second"), until="applied on 1 of")
    shop.release("3")
    shop.run("web-2", "sudo systemctl start proa-cluster")
    shop.group_shows("applied on 2 of 2")
    assert shop.answers() == ["2 second"] * 2
    assert shop.running("web-1")["images"] == shop.running("web-2")["images"]
    assert "@sha256:" in shop.running("web-2")["images"]["web"]


def test_a_bad_push_fails_with_a_reason_that_has_no_secret(shop):
    shop.release("2")
    check = {"test": "echo $$PASSWORD; exit 1", "interval": "1s", "retries": 1}
    document = shop.declaration("second", healthcheck=check)
    document["proa"]["apps"][0]["timeout"] = "3s"
    status = shop.push(document, until="stopped:")
    assert "application shop: web does not pass its health check" in status
    assert shop.answers() == ["2 second"] * 2
    first = re.search(r"(\S+) returned to its earlier", status)[1]
    assert PASSWORD in shop.run(first, "sudo cat /var/lib/proa/apps/shop/failure.log")
    assert shop.view(first)["declaration_problem"] == ""
    public = "sudo journalctl --all; etcdctl get --prefix /; grep -rs horse /var/lib/proa /etc /run"
    assert "horse" not in shop.run(first, public, check=False)


def test_an_earlier_declaration_returns_without_jobs_and_without_the_registry(shop):
    jobs = [shop.jobs(name) for name in NAMES]
    with shop.outage():
        shop.run("web-1", "sudo proactl group rollback stable 1")
        shop.group_shows("applied on 2 of 2")
    assert shop.answers() == ["1 first"] * 2
    assert [shop.jobs(name) for name in NAMES] == jobs


def test_an_undone_configuration_restores_the_revision_that_ran(shop):
    shop.workstation.deploy("web-2")
    assert shop.answers() == ["1 first", "2 by hand"]
    document = f"#cloud-config\n{yaml.safe_dump(shop.declaration('on trial'))}"
    shop.workstation.machines.shells["web-2"].run("cat > trial.yaml", stdin=document.encode())
    shop.run("web-2", "sudo proactl config apply --try 10 trial.yaml")
    assert shop.answers() == ["1 first", "2 on trial"]
    jobs = shop.jobs("web-2")
    with shop.outage():
        shop.run("web-2", "sudo proactl config revert && sudo systemctl start proa-apps")
    assert shop.answers() == ["1 first", "2 by hand"]
    assert shop.jobs("web-2") == jobs


def test_a_power_cut_during_an_update_returns_the_turn_and_the_owners_revision(shop):
    shop.release("4")
    shop.open_window("web-2")
    shop.wait_for("web-1", "updating shop", "proactl reboot status")
    shop.wait_for("web-2", "changing", "sudo proactl apps")
    machines = shop.workstation.machines
    machines.cut_power("web-2")
    assert "started/web-2" in shop.turns()
    machines.start("web-2")
    shop.wait_for("web-1", "no machine is rebooting", "proactl reboot status")
    shop.run("web-2", "sudo systemctl start proa-apps")
    assert shop.answers() == ["1 first", "2 by hand"]
    assert shop.view("web-2")["update_problem"] == "the update was interrupted"


def test_machines_take_turns_for_a_new_image_after_an_outage(shop):
    with shop.outage():
        shop.open_window(*NAMES)
        for name in NAMES:
            shop.wait_for(name, "cannot pull", "sudo proactl apps")
    for name in NAMES:
        shop.wait_for_updater(name)
        shop.run(name, "sudo systemctl start proa-app-updates")  # as its timer does a bit later
    shop.wait_for("web-1", "waiting to update shop", "proactl reboot status")
    for name in NAMES:
        shop.wait_for_updater(name)
    assert shop.answers() == ["4 first", "4 by hand"]
    first, second = (shop.running(name) for name in NAMES)
    assert (first["user"], second["user"]) == ("auto-update", "auto-update")
    assert first["images"] == second["images"]
    assert abs(first["deployed"] - second["deployed"]) > 10  # a verdict takes that long
    assert [shop.jobs(name)[-1] for name in NAMES] == ["4", "4"]
    assert shop.view("web-2")["update_problem"] == ""
    assert shop.turns() == ""


def test_an_image_that_is_bad_on_one_machine_is_undone_on_the_other(shop):
    shop.release("5")
    shop.run("web-2", "sudo touch /srv/flags/5")
    shop.open_window("web-1")
    shop.wait_for("web-1", "5 first", f"curl -sk --connect-to ::127.0.0.1: https://{DOMAIN}")
    shop.open_window("web-2")
    shop.wait_for("web-2", "was bad: web keeps restarting", "sudo proactl apps")
    shop.run("web-1", "sudo systemctl start proa-app-updates")
    shop.wait_for("web-1", "bad on web-2: web keeps restarting", "sudo proactl apps")
    assert shop.answers() == ["4 first", "4 by hand"]


def test_a_bad_image_is_neither_pulled_nor_tried_again(shop):
    log = shop.registry.certificate.with_name("registry.log")
    size = log.stat().st_size
    histories = [shop.history(name) for name in NAMES]
    shop.open_window(*NAMES)

    def requests():
        return re.findall(r'"(\w+) /v2/shop/(\w+)/', log.read_bytes()[size:].decode())

    deadline = time.monotonic() + 60
    while len(requests()) < 2 and time.monotonic() < deadline:
        time.sleep(0.5)
    for name in NAMES:
        shop.wait_for_updater(name)
    assert requests() == [("HEAD", "manifests")] * 2
    assert [shop.history(name) for name in NAMES] == histories
    assert "bad" in shop.view("web-1")["update_problem"]
    assert shop.turns() == ""


def test_removing_the_entry_stops_the_application_and_keeps_its_data(shop):
    jobs = shop.jobs("web-2")
    shop.push({"write_files": [{"path": "/etc/motd", "content": "closed"}]})
    for name in NAMES:
        assert shop.run(name, "sudo docker ps --all --quiet") == ""
        assert shop.run(name, "sudo proactl apps") == "There are no applications."
        assert shop.run(name, "sudo proactl health") == "healthy"
    assert shop.jobs("web-2") == jobs


def test_a_new_machine_deploys_its_own_declaration_when_the_registry_answers(shop):
    shop.release("6")
    web = {"image": shop.image, "command": "sleep 1000", "stop_grace_period": "0s"}
    document = {
        "ca_certs": {"trusted": [shop.registry.certificate.read_text()]},
        "bootcmd": [shop.outage_command()],
        "proa": {"apps": [{"name": "worker", "compose": yaml.safe_dump({"services": {"w": web}})}]},
    }
    machines = shop.workstation.machines
    machines.add("web-3", f"#cloud-config\n{yaml.safe_dump(document)}")
    machines.start("web-3")
    assert "waiting" in shop.wait_for("web-3", "cannot pull", "sudo proactl apps")
    assert shop.run("web-3", "sudo proactl health") == "healthy"
    shop.run("web-3", "sudo nft delete table inet outage")
    shop.wait_for("web-3", "healthy", "sudo proactl apps")
