"""All steps of the tour work on emulated hardware, with UEFI and BIOS."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import tour, updates
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.machine


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as new_tour:
        yield new_tour


@pytest.mark.parametrize(
    "step", [*updates.STEPS, *updates.BIOS_STEPS], ids=lambda step: str(step.name)
)
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)
