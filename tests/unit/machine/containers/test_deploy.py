"""Power may fail at any moment while a container is replaced. The next boots bring it back."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from proa.machine.containers import DECLARED, deploy
from proa.machine.containers.container import Container, dump, unit_files
from proa.machine.system import files
from proa.machine.system.machine import Completed, System
from proa.wire.record import replace
from support import docker

GOOD = Container("web", "web:1")
BETTER = Container("web", "web:2")
BAD = Container("web", "web:3", command=("crash",), health_timeout=1)
WANTED = "/etc/systemd/system/multi-user.target.wants/container-web.service"


class PowerCut(BaseException):
    pass


class Machine:
    """A disk, with just enough of systemd and Docker to run containers from their units.

    The power fails after ``steps`` commands and written files.
    """

    def __init__(self, root: Path) -> None:
        self.running = ""
        self.offline = False
        self.steps = -1
        self.time = 0.0
        self.system = System(
            root,
            run=self.run,
            request=docker.api(self.describe),
            sleep=self.sleep,
            monotonic=lambda: self.time,
            hardware="x86_64",
        )

    def sleep(self, seconds: float) -> None:
        self.time += seconds

    def step(self) -> None:
        if self.steps == 0:
            raise PowerCut
        self.steps -= 1

    def run(self, command: Sequence[str], _timeout: float) -> Completed:
        self.step()
        program, verb, *_ = command
        wanted = self.system.path(WANTED)
        if (program, verb) == ("docker", "pull") and self.offline:
            return Completed(1, "no route to the registry")
        if verb in ("start", "restart"):
            self.start(restart=verb == "restart")
        elif verb == "enable":
            wanted.parent.mkdir(exist_ok=True)
            wanted.unlink(missing_ok=True)
            wanted.symlink_to("../container-web.service")
        elif verb == "disable":
            wanted.unlink(missing_ok=True)
            self.running = ""
        elif verb == "show":
            return Completed(0, "NRestarts=0\nActiveState=active\n")
        return Completed(0, "")

    def describe(self, path: str) -> dict:
        self.step()
        status = "unhealthy" if "crash" in self.running else "healthy"
        return {"Architecture": "amd64", "State": {"Health": {"Status": status, "Log": []}}}

    def start(self, *, restart: bool) -> None:
        (path,) = unit_files(GOOD)
        if restart or not self.running:
            self.running = self.system.path(path).read_text()

    def declare(self, *containers: Container) -> None:
        path = self.system.path(f"{DECLARED}/boot.json")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(dump(containers))

    def boot(self) -> None:
        self.running = ""
        self.steps = -1
        if self.system.path(WANTED).exists():
            self.start(restart=False)
        deploy.run(self.system, is_boot=True)

    def image(self) -> str:
        """Return the image that runs now, and after a boot without proa-containers."""
        (unit,) = unit_files(GOOD)
        assert self.system.path(WANTED).exists()
        assert self.system.path(unit).read_text() == self.running
        return next(image for image in ("web:1", "web:2", "web:3") if image in self.running)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    write = files.write

    def counted(*arguments: Any) -> None:
        machine.step()
        write(*arguments)

    monkeypatch.setattr(files, "write", counted)
    return machine


@pytest.mark.parametrize("steps", range(20))
@pytest.mark.parametrize(("new", "expected"), [(BETTER, "web:2"), (BAD, "web:1")])
def test_a_power_cut_during_a_change(
    machine: Machine, steps: int, new: Container, expected: str
) -> None:
    machine.declare(GOOD)
    deploy.run(machine.system)
    assert machine.image() == "web:1"
    machine.declare(new)
    machine.steps = steps
    try:
        deploy.run(machine.system)
    except PowerCut:
        machine.boot()
    assert machine.image() == expected
    machine.boot()
    assert machine.image() == expected


@pytest.mark.parametrize("steps", range(12))
def test_a_power_cut_before_the_registry_fails(machine: Machine, steps: int) -> None:
    """What runs is the version that is known to be healthy."""
    machine.declare(GOOD)
    deploy.run(machine.system)
    machine.declare(replace(BETTER, pull="always"))
    machine.steps = steps
    with contextlib.suppress(PowerCut):
        deploy.run(machine.system)
    machine.offline = True
    machine.boot()
    healthy = deploy.state(machine.system, "web").container
    assert healthy and machine.image() == healthy.image


@pytest.mark.parametrize("steps", range(7))
def test_a_power_cut_during_the_first_start(machine: Machine, steps: int) -> None:
    machine.declare(GOOD)
    machine.steps = steps
    with pytest.raises(PowerCut):
        deploy.run(machine.system)
    machine.boot()
    assert machine.image() == "web:1"
