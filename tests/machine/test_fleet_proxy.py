"""Two machines of one application answer for each other, under load.

The tests continue one another.
"""

import json
import time

import pytest

from proa.lab.machines import shop
from proa.lab.owner_files import DOMAIN
from proa.lab.provider import FLEET
from proa.machine import fleet
from proa.wire.fleet_map import PROXY_PORT
from support import lab_fleet

pytestmark = [pytest.mark.machine, pytest.mark.slow]

lab = lab_fleet.fixture("web-1", "web-2")

CONTAINER = "$(docker ps -aq --filter label=com.docker.compose.project=shop)"


def health(lab, name):
    views = json.loads(lab.on(name, "proactl apps --json", check=False))
    return next(view["health"] for view in views if view["name"] == "shop")


def test_the_other_copy_answers_while_the_outage_is_reported(lab):
    shop.deploy(lab, db="web-1", web=["web-1", "web-2"])
    lab.on("web-2", f"/usr/lib/proa/upkeep proxy_peers; docker stop {CONTAINER}")
    with shop.visitor(lab, ["web-2"]) as writer:
        time.sleep(3)
        assert health(lab, "web-2") == "unhealthy"
        lab.on("web-2", f"docker start {CONTAINER}")
        shop.client(lab, ["web-2"]).wait()
    print(writer)
    assert not writer.failures and writer.slowest < 5


def test_a_broken_revision_fails_although_its_visitors_get_answers(lab):
    file = lab.laptop.home / FLEET / "shop/compose.yaml"
    good = file.read_text()
    file.write_text(good.replace("    ports:", "    entrypoint: [/no-such-program]\n    ports:"))
    with shop.visitor(lab, ["web-1", "web-2"], pause=0.05) as writer:
        assert lab.run("proa deploy shop/compose.yaml web-2 web-1").returncode != 0
        file.write_text(good.replace("    environment:\n", "    environment:\n      NEW: '1'\n"))
        lab.type("proa deploy shop/compose.yaml web-2 web-1")
    print(writer)
    assert not writer.failures and not shop.lost(lab, writer, ["web-1"])


def test_no_container_and_no_user_can_pose_as_a_proxy(lab):
    machines = json.loads(lab.on("web-2", f"cat {fleet.MAP}"))["machines"]
    container = f"nsenter --net --target $(docker inspect -f '{{{{.State.Pid}}}}' {CONTAINER})"
    for peer in machines.values():
        url = f"http://{peer['address']}:{PROXY_PORT}/"
        curl = f"curl -so /dev/null -m 5 -w '%{{http_code}}' -H 'Host: {DOMAIN}' {url}"
        for prefix in ("", container, "runuser -u core --"):
            status = lab.on("web-2", f"{prefix} {curl}", check=False).strip()
            assert (status == "000") == bool(prefix)


def test_no_request_fails_during_a_restart_of_docker_or_a_reboot(lab):
    with shop.visitor(lab, ["web-2"], pause=0.05) as writer:
        lab.on("web-2", "systemctl restart docker")
    assert not writer.failures
    with shop.visitor(lab, ["web-2", "web-1"], pause=0.02) as writer:
        lab.reboot("web-2")
        shop.client(lab, ["web-2"]).wait()
    print(writer, lab.on("web-2", "journalctl -o short-precise -u proa-apps-web -u docker -n 150"))
    assert not writer.failures and not shop.lost(lab, writer, ["web-2"])
    assert "proa-draining" not in lab.on("web-2", "nft list tables")
