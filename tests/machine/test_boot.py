"""A machine on emulated hardware boots, installs an update, and boots that."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import actions, tour, updates
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.machine

STEPS = ("build-1.0.0", "boot-1.0.0", "read-only-usr", "idle", "build-1.1.0")


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as new_tour:
        yield new_tour


@pytest.mark.parametrize(
    "step", [step for step in updates.STEPS if step.name in STEPS], ids=lambda step: str(step.name)
)
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)


def test_the_boot_loader_starts_an_update(stage: Tour) -> None:
    stage.site.proa("channel", "set", "alpha", "1.1.0")
    print(*actions.run_update(stage), sep="\n")
    status = actions.reboot_into(stage, "1.1.0")
    assert status["slot"] == "b"
    assert "delta" in status["transfer"]["way"]
    assert stage.run("cat /usr/share/proa/greeting") == "Greetings from 1.1.0"
    assert stage.run("systemctl --failed --no-legend --plain") == ""
