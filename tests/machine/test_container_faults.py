"""Containers on bad days, and images of all kinds. The machine runs in systemd-nspawn."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa import paths
from proa.lab.services import lxc
from proa.lab.tours import actions, tour
from proa.lab.tours.containers import start, with_docker
from proa.lab.tours.tour import Tour
from proa.testbed import up
from proa.testbed.machines.emulator import Emulator
from support import registry
from support.containers import WEB, containers, declare

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


@pytest.fixture(scope="module")
def ready() -> Iterator[Tour]:
    """Start a machine that has the images of the tour."""
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        start(stage)
        with_docker(stage)
        yield stage


def serve_images(stage: Tour) -> None:
    """Start a registry on the machine."""
    _, remote = stage.current()
    remote.run("cat > layer.tar", stdin=actions.container_image(stage))
    remote.run("cat > registry.py", stdin=Path(registry.__file__).read_bytes())
    run = "systemd-run --quiet --unit=registry --working-directory=/home/core"
    stage.run(f"sudo {run} python3 registry.py layer.tar")
    stage.run("until curl --silent 127.0.0.1:5000/v2/; do sleep 0.1; done")


def from_registry(tag: str) -> str:
    return WEB.replace("image: hello", f"image: '127.0.0.1:5000/web:{tag}'")


def test_a_registry_can_only_deliver_what_the_manifest_says(ready: Tour) -> None:
    serve_images(ready)
    declare(ready, from_registry("good"))
    assert containers(ready)["web"]["image"] == "127.0.0.1:5000/web:good"
    for tag, reason in (
        ("wrong", "filesystem layer verification failed"),
        ("arm", "is for arm64, and this machine is amd64"),
    ):
        declare(ready, from_registry(tag))
        web = containers(ready)["web"]
        assert (web["state"], web["image"]) == ("running", "127.0.0.1:5000/web:good")
        assert reason in web["failure"]


def test_a_download_goes_on_after_a_power_cut(ready: Tour) -> None:
    guest, remote = ready.current()
    declare(ready, from_registry("good"))
    text = f"#cloud-config\nproa: {{containers: [{from_registry('slow')}]}}\n"
    remote.run("cat > web.yaml", stdin=text.encode())
    ready.run("sudo proactl config apply web.yaml")
    ready.run("until journalctl --unit=registry --output=cat | grep slow; do sleep 0.1; done")
    ready.run("sleep 1; sync")
    remote.close()
    guest.cut_power()
    guest.start(Emulator.from_cache(ready.site.cache, print), die_with_parent=True)
    up.wait_for_boot(guest, remote, print)
    assert containers(ready)["web"]["image"] == "127.0.0.1:5000/web:good"
    serve_images(ready)
    ready.run("sudo systemctl restart proa-containers", timeout=300)
    assert containers(ready)["web"]["image"] == "127.0.0.1:5000/web:slow"
    assert containers(ready)["web"]["state"] == "running"


def test_a_reboot_lets_containers_finish(ready: Tour) -> None:
    """Docker leaves them alone when it stops, so that it can restart. A reboot is different."""
    wait = "trap 'echo finished > /data/end; exit' TERM; while :; do busybox sleep 0.1; done"
    run = "sudo docker run --detach --name db --volume /srv:/data hello /bin/busybox sh -c"
    ready.run(f"{run} {json.dumps(wait)}")
    actions.reboot_into(ready, "1.0.0")
    assert ready.run("cat /srv/end") == "finished"


def test_an_image_from_a_url_must_have_its_hash(ready: Tour) -> None:
    serve = "systemd-run --quiet --unit=files python3 -m http.server --directory /home/core 5001"
    ready.run(f"sudo {serve}; until curl --silent 127.0.0.1:5001/ >/dev/null; do sleep 0.1; done")
    url = f"http://127.0.0.1:5001/{lxc.ROOTFS}"
    right = ready.run(f"sha256sum {lxc.ROOTFS}").split()[0]
    for sha256, runs in ((right, url), (64 * "0", url)):
        image = f"image: '{url}', sha256: '{sha256}'"
        declare(ready, WEB.replace("image: hello", image).replace("-h /www", "-h /srv"))
        web = containers(ready)["web"]
        assert (web["state"], web["image"]) == ("running", runs)
    assert "has SHA-256" in web["failure"]


def test_docker_builds_saves_and_loads_images(ready: Tour) -> None:
    ready.run(
        "mkdir -p build && printf 'FROM hello\\nCOPY page /www/\\n' > build/Dockerfile"
        " && echo built > build/page && sudo docker build --tag built build"
        " && sudo docker save --output built.tar built && sudo docker image rm built"
        " && sudo docker load --input built.tar"
    )
    assert ready.run("sudo docker run --rm built busybox cat /www/page") == "built"


def test_the_toolbox_works_without_a_network(ready: Tour) -> None:
    toolbox = f"TOOLBOX_DOCKER_ARCHIVE=$HOME/{lxc.ROOTFS} toolbox"
    assert ready.run(f"{toolbox} cat /media/root/etc/hostname") == "web-1"
    assert "Debian" in ready.run(f"{toolbox} cat /etc/os-release")
    assert ready.run(f"{toolbox} readlink /proc/1/exe") == "/usr/lib/systemd/systemd"


def test_a_saved_image_of_docker_becomes_a_system_container(ready: Tour) -> None:
    ready.run(f"sudo docker import {lxc.ROOTFS} system && sudo docker save --output a.tar system")
    ready.run("sudo proactl container import saved a.tar && sudo machinectl start saved")
    run = "sudo systemd-run --machine=saved --quiet --pipe --wait hostname"
    assert ready.run(f"until {run}; do sleep 0.5; done").splitlines()[-1] == "saved"
    ready.run("sudo machinectl terminate saved")


def test_images_of_other_architectures_are_rejected(ready: Tour) -> None:
    change = "printf '\\267' | sudo dd of=other/sbin/init bs=1 seek=18 conv=notrunc status=none"
    ready.run("sudo mkdir -p other/sbin other/etc && sudo cp /bin/true other/sbin/init")
    ready.run(f"sudo touch other/etc/os-release && {change}")
    shown = ready.run("sudo proactl container import other other", check=False)
    assert "is not for this machine's architecture, amd64" in shown
    assert "other" not in containers(ready)


def test_a_system_container_is_replaced_like_others(ready: Tour) -> None:
    """It keeps its volumes, and returns to the previous version if the new one is not healthy."""
    ready.run("sudo mkdir -p '/srv/my data'; echo kept | sudo tee '/srv/my data/file'")
    system = (
        "{name: system, engine: nspawn, image: /home/core/rootfs.tar.xz, health_timeout: 20,"
        " volumes: ['/srv/my data:/data'], health_check: 'busybox wget -qO- 127.0.0.1:8080'}"
    )
    declare(ready, system)
    declare(ready, system.replace("health_timeout: 20", "health_timeout: 21"))
    found = containers(ready)["system"]
    assert (found["state"], found["health"], found["failure"]) == ("running", "healthy", "")
    run = "sudo systemd-run --machine=system --quiet --pipe --wait"
    assert ready.run(f"{run} cat /data/file") == "kept"
    declare(ready, system.replace("8080", "8081").replace("20", "3"))
    found = containers(ready)["system"]
    assert (found["state"], found["health"]) == ("running", "healthy")
    assert "not healthy within 3 s" in found["failure"]
