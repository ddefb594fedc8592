"""Containers on a real machine: the tour, and what declared containers promise."""

from __future__ import annotations

import os
import shlex

import pytest

from proa.lab.tours.actions import container_image
from proa.lab.tours.containers import DECLARED, PORTS, STEPS
from proa.lab.tours.tour import Step, Tour
from support import steps
from support.containers import WEB, containers, declare, pid

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize("step", STEPS, ids=lambda step: str(step.name))
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)


@pytest.fixture
def ready(stage: Tour) -> Tour:
    if stage.failed or stage.machine is None:
        pytest.skip("needs the machine of the tour")
    if not stage.run("sudo docker images --quiet hello"):  # only --all takes all steps
        image = container_image(stage)
        stage.current()[1].run("sudo docker import - hello", stdin=image, timeout=300)
    return stage


def test_containers_keep_running_while_docker_restarts(ready: Tour) -> None:
    declare(ready, WEB)
    assert set(containers(ready)) == {"web", "unit", "imported", "machine"}  # "declared" has ended
    before = pid(ready, "web")
    load = "for _ in $(seq 10); do sudo docker run --rm hello true & done; sleep 0.5"
    kill = "systemctl kill --kill-whom=main -s KILL docker"
    for stop in ("sudo systemctl restart docker", f"{load}; sudo {kill}"):
        ready.run(f"({stop}) >/dev/null 2>&1; sleep 8; until sudo docker ps; do sleep 1; done")
        assert pid(ready, "web") == before
        assert containers(ready)["web"]["state"] == "running"
    attached = ready.run("systemctl show --property=ActiveState container-web")
    assert attached == "ActiveState=active"


def test_a_container_without_its_image_keeps_the_previous_one(ready: Tour) -> None:
    declare(ready, WEB)
    before = pid(ready, "web")
    declare(ready, WEB.replace("image: hello", "image: 127.0.0.1:1/hello"))
    assert pid(ready, "web") == before
    web = containers(ready)["web"]
    assert (web["image"], web["failed_image"]) == ("hello", "127.0.0.1:1/hello")
    assert "connection refused" in web["failure"]


def test_a_port_that_is_in_use_is_reported(ready: Tour) -> None:
    declare(ready, WEB)
    ready.run("sudo docker run --detach --name other --publish 8090:80 hello busybox sleep 600")
    declare(ready, WEB.replace(str(PORTS[DECLARED]), "8090"))
    web = containers(ready)["web"]
    ready.run("sudo docker rm --force other")
    assert (web["state"], web["ports"]) == ("running", [f"{PORTS[DECLARED]}:80"])
    assert "port is already allocated" in web["failure"]


def test_a_container_starts_while_docker_creates_one_with_its_name(ready: Tour) -> None:
    """Docker finishes the request of an interrupted start, and shows nothing until then."""
    declare(ready, WEB)
    ready.run("mkdir -p /tmp/slow/files && cd /tmp/slow/files && seq 10000 | xargs touch")
    ready.run("tar -C /tmp/slow -c files | sudo docker import - slow")
    ready.run("sudo systemctl stop container-web; sudo docker rm --force web")
    # Docker copies the files to the volume, which takes a while.
    create = "sudo docker create --name web --volume /files slow true"
    ready.run(f"{create} & sleep 0.3; sudo systemctl start container-web; wait")
    web = containers(ready)["web"]
    assert (web["state"], web["ports"]) == ("running", [f"{PORTS[DECLARED]}:80"])


def test_a_container_sees_nothing_of_its_host(ready: Tour) -> None:
    """Memory and process limits need a kernel of its own: tests/machine/test_containers.py."""
    probes = {
        "cat /proc/1/comm": "busybox",
        "ls /home /boot 2>&1 | head -1": "ls: /home: No such file",
        "mount -t tmpfs none /www 2>&1": "permission denied",
        "cat /etc/shadow 2>&1": "No such file",
        "echo 1 > /proc/sys/kernel/panic": "read-only file system",
    }
    for probe, expected in probes.items():
        shell = f"sudo docker exec web /bin/busybox sh -c {shlex.quote(probe)} 2>&1"
        assert expected.lower() in ready.run(shell, check=False).lower()


def test_the_journal_has_the_output_of_a_container(ready: Tour) -> None:
    command = "busybox sh -c 'echo to stdout; echo to stderr >&2'"
    for name, options in (("plain", "[]"), ("terminal", "[--tty]")):
        item = f'name: {name}, image: hello, restart: no, options: {options}, command: "{command}"'
        declare(ready, f"{{{item}}}")
        log = f"sudo journalctl --output=cat _SYSTEMD_UNIT=container-{name}.service"
        assert sorted(ready.run(log).split("\n")) == ["to stderr", "to stdout"]


def test_a_job_may_end(ready: Tour) -> None:
    job = "{name: job, image: hello, command: busybox true, restart: on-failure}"
    declare(ready, job)
    declare(ready, job.replace("true", "date"))
    job_state = containers(ready)["job"]
    assert (job_state["state"], job_state["failure"]) == ("stopped", "")
    assert "container-job" not in ready.run("systemctl --failed --no-legend")


def test_a_privileged_container_starts(ready: Tour) -> None:
    status = "sudo docker run --rm --privileged hello busybox grep CapEff /proc/self/status"
    assert ready.run(status).split()[1] == ready.run("grep CapBnd /proc/1/status").split()[1]
