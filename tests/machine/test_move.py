"""`proa apps move` loses no request and no write, and takes everything along."""

import json

import pytest
import yaml

from proa.lab.machines import shop
from proa.lab.owner_files import DOMAIN
from proa.lab.provider import FLEET
from proa.lab.services import backup_server, ledger
from support import lab_fleet

pytestmark = pytest.mark.machine

BOTH = ["web-1", "web-2"]
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"
VOLUME = "/var/lib/docker/volumes/db_data/_data"

lab = lab_fleet.fixture(*BOTH, root_filesystem="xfs")


def machines_of(lab, app):
    fleet = json.loads((lab.laptop.home / FLEET / "proa-fleet.json").read_text())
    return fleet["apps"][app]["machines"]


def containers(lab, name, app):
    return lab.on(name, f"docker ps -aq -f label=com.docker.compose.project={app}").split()


def test_a_database_moves_and_returns_while_its_clients_write(lab):
    shop.deploy(lab, db="web-1", web=BOTH)
    shop.client(lab, BOTH).fill(40)
    lab.type("cp proa-fleet.json ../outdated.json")
    lab.type("proa apps move db web-2 --dry-run", "db can move from web-1 to web-2", "db_data")
    assert not lab.on("web-2", "docker volume ls -q")
    with shop.visitor(lab, BOTH) as writer:
        lab.type("proa apps move db web-2", "✓ db runs on web-2. No request failed; the slowest")
        assert machines_of(lab, "db") == ["web-2"]
        assert not containers(lab, "web-1", "db")
        lab.type("proa apps move db web-2", "db runs on web-2 already")

        lab.type("cp ../outdated.json proa-fleet.json")
        lab.type("proa deploy db/compose.yaml", "db has moved to web-2", status=1)
        lab.type("proa deploy", "db has moved, and runs on web-2 now")
        assert machines_of(lab, "db") == ["web-2"]
        assert not containers(lab, "web-1", "db")

        lab.on("web-2", f"touch {VOLUME}/new")
        result = json.loads(lab.type("proa apps move db web-1 --json 2>/dev/null"))
        assert result["ok"]
        assert result["delays"]["requests"]
    print(writer)
    assert not writer.failures
    assert not shop.lost(lab, writer, BOTH)
    shop.client(lab, BOTH).check()
    lab.on("web-1", f"test -e {VOLUME}/new")


def test_a_move_that_cannot_work_changes_nothing(lab):
    lab.type("proa apps move shop web-2", "shop runs on web-2 already", status=1)
    lab.type("proa apps move db web-9", "no machine web-9", status=2)
    lab.on("web-2", f"echo mine > {VOLUME}/written-later")
    lab.type("proa apps move db web-2", "db stays on web-1", "other data in the volume", status=1)
    lab.on("web-2", f"test -e {VOLUME}/written-later && docker volume rm db_data")
    lab.on("web-2", "fallocate -l $(( $(df --output=avail / | tail -1) - 200000 ))K /var/big")
    try:
        lab.type("proa apps move db web-2", "has room for", status=1)
    finally:
        lab.on("web-2", "rm /var/big")
    lab.partition("web-2")
    try:
        lab.type("proa apps move db web-2", "does not answer in the private network", status=1)
    finally:
        lab.heal()


@pytest.fixture(scope="module")
def repository(stage):
    with backup_server.running(stage.site.home / "backups", stage.site.cache, print) as url:
        yield f"{url}/notes"


def test_everything_of_an_application_moves_along(lab, repository):
    lab.type("proa apps remove shop", status=None)  # it has the domain
    image = lab.hosting.registry.push(ledger.LEDGER, "ledger:1")
    shared = {"environment": {"STORE": "sqlite-wal"}, "volumes": ["./data:/data"]}
    mounts = [
        "./data:/data",
        "./motd:/motd:ro",
        "/srv/notes:/uploads",
        "/srv/key:/key:ro",
        "/cache",
    ]
    document = {
        "services": {
            "web": {"build": ".", "ports": ["8080"], **shared, "volumes": mounts},
            "worker": {"image": image, "command": "worker", **shared},
            "cleanup": {"image": image, "command": "migrate", **shared},
        },
        "x-proa": {
            "acme_directory": lab.hosting.authority.url,
            "schedule": {"cleanup": "daily"},
            "deploy_keys": [KEY],
            "exclude": ["/srv/notes"],
        },
    }
    lab.laptop.write(f"{FLEET}/notes/compose.yaml", yaml.safe_dump(document))
    lab.laptop.write(f"{FLEET}/notes/Dockerfile", f"FROM {image}\nCOPY motd /built\n")
    lab.laptop.write(f"{FLEET}/notes/motd", "hello")
    lab.hosting.point(DOMAIN, ["web-1"])
    lab.on("web-1", "mkdir -p /srv/notes && echo upload > /srv/notes/a && echo key > /srv/key")
    lab.type(f"proa deploy notes/compose.yaml web-1 --domain {DOMAIN} --backup {repository}")
    lab.type("proa apps backup notes")
    lab.type("proa apps exec notes web sh -c 'echo cached > /cache/a'")
    lab.type("proa apps move notes web-2", "web-2: it lacks /srv/key", status=1)
    lab.on("web-2", "mkdir -p /srv && echo key > /srv/key")
    certificate = f"cat /var/lib/proa/proxy/data/notes/certificates/*/{DOMAIN}/*.crt"

    with shop.visitor(lab, ["web-1"]) as writer:
        record = f"{DOMAIN}. A {lab.addresses['web-2']}"
        lab.type("proa apps move notes web-2", "No request failed", record, "web-1 keeps")
    print(writer)
    assert not writer.failures
    assert not shop.lost(lab, writer, ["web-2"])
    read = "cat /built /motd /uploads/a /cache/a"
    lab.type(f"proa apps exec notes web sh -c '{read}'", "hellohelloupload\ncached")
    assert lab.on("web-2", certificate) == lab.on("web-1", certificate)
    assert KEY in lab.on("web-2", "cat /var/lib/proa/deploy-keys")
    assert KEY not in lab.on("web-1", "cat /var/lib/proa/deploy-keys")
    assert "job cleanup" in lab.on("web-2", "proactl apps")
    lab.wait_for("proa apps backup notes --list | grep -c ' web-2 .*nightly'", "1", 60)
    lab.type("proa apps drill notes")
    lab.wait_for("proa apps | grep 'notes .*web-2'", "healthy", 90)
    assert "notes" not in lab.type("proa status | grep -i 'down\\|backed'", status=None)
    lab.type("proa deploy")
    lab.type("proa apps history notes", "it came from web-1")

    with shop.visitor(lab, BOTH) as writer:
        lab.type("proa apps move notes web-1", "No request failed")
    print(writer)
    assert not writer.failures
    assert not shop.lost(lab, writer, ["web-1"])


def test_an_application_that_does_not_start_there_stays(lab):
    lab.on("web-2", "echo broken > /srv/key")
    file = lab.laptop.home / FLEET / "notes/compose.yaml"
    document = yaml.safe_load(file.read_text())
    script = 'read key < /key; [ "$$key" = key ] || { echo wrong key; exit 3; }; exec ledger serve'
    document["services"]["web"]["entrypoint"] = ["sh", "-c", script]
    file.write_text(yaml.safe_dump(document))
    lab.type("proa deploy")
    with shop.visitor(lab, ["web-1"]) as writer:
        lab.type("proa apps move notes web-2", "notes stays on web-1", "wrong key", status=1)
    print(writer)
    assert not writer.failures
    assert not shop.lost(lab, writer, BOTH[:1])
    assert not containers(lab, "web-2", "notes")
    assert "seal" not in lab.on("web-2", "nft list tables")
