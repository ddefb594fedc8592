"""`proactl status` finds the same problems as a health check, with fewer programs."""

import subprocess
import sys

import pytest

from proa.machine.health import checks, observe
from proa.machine.health.overview import Overview
from proa.machine.system.machine import Completed
from proa.wire import health
from support.observed import Host

INACTIVE = {"ActiveState": "inactive", "SubState": "dead"}


class Machine(Host):
    """A host with all of the system's services. ``unloaded`` ones have invalid settings."""

    def __init__(self, root):
        super().__init__(root)
        self.commands = []
        self.unloaded = {}
        for name in checks.SERVICES:
            self.unit(name)
        self.unit("rescue.service", **INACTIVE)

    def run(self, command, seconds):
        self.commands.append(command)
        if command[:2] == ["systemctl", "show"] and "--" not in command:
            complete = Host(self.system.root)
            complete.units = self.units | self.unloaded
            return Completed(0, complete._show(checks.SERVICES))
        if command[:2] == ["systemctl", "is-active"]:
            docker = (self.units | self.unloaded)["docker.service"]
            return Completed(0 if docker["ActiveState"] == "active" else 3, "")
        return super().run(command, seconds)


def failed_unit(machine):
    machine.unit("shop.service", ActiveState="failed", SubState="failed")


def crashed_container(machine):
    machine.container("shop", Status="exited", ExitCode=1)


def inactive_docker(machine):
    machine.unit("docker.service", FragmentPath="/usr/lib/docker.service", **INACTIVE)


def inactive_socket(machine):
    machine.unit("docker.socket", FragmentPath="/usr/lib/docker.socket", **INACTIVE)


def invalid_docker_settings(machine):
    inactive_docker(machine)
    machine.unloaded["docker.service"] = machine.units.pop("docker.service")


def silent_systemd(machine):
    machine.failing = ("systemctl list-units",)


@pytest.mark.parametrize(
    ("fault", "part"),
    [
        (failed_unit, "unit shop.service"),
        (crashed_container, "container shop"),
        (inactive_docker, "unit docker.service"),
        (inactive_socket, "unit docker.socket"),
        (invalid_docker_settings, "unit docker.service"),
        (silent_systemd, "containers"),
    ],
)
def test_the_status_has_the_problems_of_a_health_check(tmp_path, fault, part):
    machine = Machine(tmp_path)
    fault(machine)
    problems = health.problems(Overview(machine.system).findings())
    assert list(problems) == [part]
    assert problems == health.problems(observe.states(machine.system))


def test_the_status_of_an_idle_machine_needs_four_programs(tmp_path):
    machine = Machine(tmp_path)
    machine.unit("docker.service", WantedBy="", **INACTIVE)
    assert health.problems(Overview(machine.system).findings()) == {}
    assert len(machine.commands) == 4


def test_the_status_imports_no_other_command_and_nothing_for_updates():
    modules = "proa.machine.commands.proactl, proa.machine.commands.status"
    program = f"import sys, {modules}, proa.machine.health.workload; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert "proa.machine.update.state" in imported
    slow = {"proa.machine.commands.cluster", "proa.wire.omaha", "proa.wire.manifest", "dataclasses"}
    assert slow.isdisjoint(imported)
