"""What needs a kernel of its own: limits of containers, and a full disk."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.testbed.machines.qemu import Firmware
from support.nodes import eventually

pytestmark = pytest.mark.machine

CONFIG = """\
#cloud-config
proa:
  containers:
    - name: web
      image: hello
      command: busybox httpd -f -h /www
      options: [--stop-signal=KILL]
      memory: 32M
      processes: 20
"""


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        actions.build_first(stage)
        actions.boot_new(stage, "web-1", Firmware.UEFI)
        _, remote = stage.current()
        remote.run("sudo docker import - hello", stdin=actions.container_image(stage), timeout=600)
        remote.run("cat > web.yaml", stdin=CONFIG.encode())
        stage.run("sudo proactl config apply web.yaml")
        stage.run("sudo systemctl start proa-containers", timeout=600)
        yield stage


def inside(stage: Tour, script: str) -> str:
    """Run a script of busybox in the container, and return its output."""
    shell = "sudo docker exec web /bin/busybox sh -c"
    return stage.run(f"{shell} {shlex.quote(script)} 2>&1", timeout=300, check=False)


def test_a_container_cannot_use_more_than_its_limits(stage: Tour) -> None:
    # The processes are those of the container and of this script.
    forks = "for n in $(busybox seq 50); do busybox sleep 5 & done; wait"
    assert "can't fork" in inside(stage, forks)
    group = "/sys/fs/cgroup/system.slice/docker-$(sudo docker inspect -f '{{.Id}}' web).scope"
    eventually(lambda: stage.run(f"cat {group}/pids.current") == "1")
    inside(stage, "busybox dd if=/dev/zero of=/dev/null bs=64M count=1")
    events = stage.run(f"cat {group}/memory.events")
    assert "oom_kill 0" not in events
    assert int(stage.run(f"cat {group}/memory.peak")) <= 32 << 20
    memory = json.loads(stage.run("sudo proactl containers --json"))[0]["memory"]
    assert 0 < memory < 32 << 20


def test_a_container_cannot_load_kernel_modules(stage: Tour) -> None:
    stage.run("! lsmod | grep dummy")
    module = "$(modinfo --field filename dummy)"
    stage.run(f"sudo docker cp {module} web:/dummy.ko")
    assert "not permitted" in inside(stage, "busybox insmod /dummy.ko")
    stage.run("! lsmod | grep dummy")


def test_a_container_cannot_reach_the_metadata_service(stage: Tour) -> None:
    """The service is in a network namespace beside the container."""
    stage.run(
        "sudo ip netns add cloud && sudo ip link add cloud0 type veth peer name eth0 netns cloud"
        " && sudo ip address add 169.254.169.1/24 dev cloud0 && sudo ip link set cloud0 up"
        " && sudo ip -n cloud address add 169.254.169.254/24 dev eth0"
        " && sudo ip -n cloud link set eth0 up"
        " && sudo ip -n cloud route add default via 169.254.169.1"
    )
    serve = "ip netns exec cloud python3 -m http.server --directory /etc/ssh 80"
    stage.run(f"sudo systemd-run --quiet --unit=cloud {serve}")
    url = "http://169.254.169.254/ssh_config"
    stage.run(f"until curl --silent --fail {url}; do sleep 1; done")
    assert "refused" in inside(stage, f"busybox wget -T 5 -qO- {url}")

    stage.run("sed -i 's/memory: 32M/cloud_metadata: true/' web.yaml")
    stage.run("sudo proactl config apply web.yaml")
    stage.run("sudo systemctl start proa-containers", timeout=600)
    assert "ssh_config" in inside(stage, f"busybox wget -T 5 -qO- {url}")


def test_the_log_of_a_container_is_limited(stage: Tour) -> None:
    """Docker keeps three files of 10 MB."""
    write = "busybox yes $(busybox seq -s - 2000) | busybox head -c 50000000"
    run = f"sudo docker run --name chatty hello /bin/busybox sh -c '{write}'"
    stage.run(f"{run} >/dev/null", timeout=900)
    files = "/var/lib/docker/containers/$(sudo docker inspect -f '{{.Id}}' chatty)"
    size = int(stage.run(f"sudo du --summarize --block-size=1M {files} | cut -f1"))
    assert 10 < size <= 31
    stage.run("sudo docker rm chatty")


def test_unused_images_are_removed_before_the_disk_is_full(stage: Tour) -> None:
    """Small images that no registry has stay, like those of containers and the cloud-config."""
    for name in ("old", "new", "stopped"):
        stage.run(f"echo {name} > f; tar c f | sudo docker import - {name}")
    tenth = int(stage.run("df --output=size --block-size=1M / | tail -1")) // 10 + 10
    stage.run(f"truncate --size={tenth}M f; tar c f | sudo docker import - large", timeout=1800)
    stage.run("sudo docker create --name stopped stopped /f; sudo systemctl stop container-web")
    stage.run("sudo /usr/lib/proa/upkeep disk_cleanup")
    assert "old" in stage.run("sudo docker image ls")
    free = int(stage.run("df --output=avail --block-size=1M / | tail -1"))
    stage.run(f"sudo fallocate --length {free - 300}M /var/full")
    stage.run("sudo /usr/lib/proa/upkeep disk_cleanup", timeout=600)
    images = stage.run("sudo docker image ls --format '{{.Repository}}'").split()
    assert sorted(images) == ["hello", "new", "old", "stopped"]
    stage.run("sudo rm /var/full; sudo systemctl start container-web")


def test_a_container_that_fills_the_disk_does_not_stop_the_machine(stage: Tour) -> None:
    assert "No space left" in inside(stage, "busybox dd if=/dev/zero of=/full bs=1M")
    assert "100%" in stage.run("df /")
    assert "running" in stage.run("sudo proactl containers")
    assert stage.run("systemctl is-system-running") == "running"
    # Its files disappear with the container.
    stage.run("sudo systemctl restart container-web", timeout=300)
    assert "100%" not in stage.run("df /")
