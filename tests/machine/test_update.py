"""A machine on emulated hardware updates without stopping its containers, and rolls back."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Step, Tour
from proa.testbed import up
from proa.testbed.machines import machine
from support import steps

pytestmark = pytest.mark.machine


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as new_tour:
        yield new_tour


@steps.of_updates("build-1.0.0", "boot-1.0.0", "container", "build-1.1.0")
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)


def test_an_update_does_not_stop_containers(stage: Tour) -> None:
    print(*actions.update_quietly(stage), sep="\n")


def test_a_reboot_during_the_trial_is_no_failure(stage: Tour) -> None:
    """The first reboot after a quiet update begins a trial, too."""
    guest, remote = stage.current()
    check = "/etc/proa/health.d/slow"
    remote.run(f"sudo install -D -m 755 /dev/stdin {check}", stdin=b"#!/bin/sh\nsleep 50\n")
    before = actions.reboot(stage)
    guest.wait_until(
        remote,
        lambda shell: machine.boot_id(shell) != before or None,
        what="the trial",
        timeout=up.BOOT_TIMEOUT,
    )
    stage.run(f"sudo rm {check}")
    actions.reboot_into(stage, "1.1.0")
    log = stage.run("sudo journalctl --no-pager -o cat -b -1 -u proa-trial.service")
    assert "this boot does not count as a try" in log


def test_a_command_starts_the_other_version(stage: Tour) -> None:
    stage.run(actions.STOP_TIMER)
    stage.run("sudo proactl rollback", timeout=1800)
    actions.reboot_into(stage, "1.0.0")
