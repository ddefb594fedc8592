"""The answers of Docker 26.1 and Podman 5.4, read through one interface."""

import json

import pytest

from proa.machine.containers import engines
from proa.machine.containers.engines import DOCKER, Engine
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System

PODMAN = Engine("podman")
WEB = "9365666bbd75518478db8de2a80ef0be609f6050d84654c1825f0908fff384d9"
GONE = "0ed1275e65cbb6313fe99b8609729bdb83f99d4337d15c39a735a40e87ab7786"
INSPECTED = json.dumps({"Id": WEB, "Name": "web"}) + "\n"
WARNING = 'time="2026-12-27T00:42:16Z" level=warning msg="Falling back to cgroupfs"\n'


def answering(*answers):
    """Return a system whose commands end with these results, in order."""
    results = iter(answers)
    return System(run=lambda *_: Completed(*next(results)))


def docker_event(action, time, **attributes):
    actor = {"ID": WEB, "Attributes": {"image": "hello", "name": "web", **attributes}}
    return {"Type": "container", "Action": action, "Actor": actor, "timeNano": time * 10**9}


def podman_event(status, time, **fields):
    common = {"ID": WEB, "Image": "localhost/hello:latest", "Name": "web", "Attributes": None}
    return {**common, **fields, "Status": status, "timeNano": time * 10**9, "Type": "container"}


def test_a_container_of_podman_may_be_removed_while_it_is_listed():
    system = answering(
        (0, f"{WARNING}{WEB}\n{GONE}\n"),
        (125, f"{INSPECTED}Error: no such container {GONE}\n"),
        (0, f"{WEB}\n"),
        (0, WARNING + INSPECTED),
    )
    assert [container["Id"] for container in PODMAN.inspected(system)] == [WEB]


def test_containers_that_podman_cannot_inspect_are_not_gone():
    system = answering((0, f"{WEB}\n"), (124, "\nit took too long"), (0, f"{WEB}\n"))
    with pytest.raises(MachineError, match="it took too long"):
        PODMAN.inspected(system)


@pytest.mark.parametrize("engine", [DOCKER, PODMAN])
def test_events_that_cannot_be_read_are_an_error(engine):
    with pytest.raises(MachineError, match="it took too long"):
        engine.exits(answering((124, "\nit took too long")), 0)


START = docker_event("start", 100)
DIE = docker_event("die", 200, exitCode="1", execDuration="100")


@pytest.mark.parametrize(
    ("events", "requested"),
    [
        ([START, DIE], False),
        ([DIE], False),
        ([START, docker_event("kill", 199, signal="15"), DIE], True),
        ([START, docker_event("kill", 150, signal="1"), DIE], False),
        ([docker_event("kill", 99, signal="15"), START, DIE], False),
        ([START, DIE, docker_event("start", 201)], False),
        ([podman_event("start", 100), podman_event("died", 200, ContainerExitCode=1)], False),
        (
            [
                podman_event("start", 100),
                podman_event("died", 200, ContainerExitCode=1),
                podman_event("stop", 201),
            ],
            True,
        ),
    ],
)
def test_the_last_exit_says_whether_a_command_has_caused_it(events, requested):
    ended = engines.exits(events)[WEB]
    assert (ended.name, ended.started, ended.time, ended.status) == ("web", 100, 200, 1)
    assert ended.requested is requested


def test_a_container_that_runs_has_no_exit():
    assert engines.exits([START]) == {}


@pytest.mark.parametrize(("newer", "exits"), [(150, [WEB]), (220, []), (255, [])])
def test_an_end_whose_command_docker_may_have_forgotten_is_no_crash(newer, exits):
    events = [DIE, *[docker_event("exec_start: true", 300)] * newer]
    system = answering((0, "\n".join(map(json.dumps, events))))
    assert list(DOCKER.exits(system, 0)) == exits


def test_docker_is_not_asked_without_its_client(tmp_path):
    system = System(root=tmp_path, run=lambda *_: Completed(0, ""))
    assert engines.available(system, ()) == []
    (tmp_path / "usr/bin").mkdir(parents=True)
    (tmp_path / "usr/bin/docker").touch()
    assert engines.available(system, ()) == [DOCKER]
