"""A machine on emulated hardware boots, verifies /usr, and is healthy."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import tour, updates
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.machine

STEPS = ("build-1.0.0", "boot-1.0.0", "read-only-usr", "idle")


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as new_tour:
        yield new_tour


@pytest.mark.parametrize(
    "step", [step for step in updates.STEPS if step.name in STEPS], ids=lambda step: str(step.name)
)
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)
