"""The tour on emulated hardware: a machine updates, and two bad releases roll back."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import tour
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.machine


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as new_tour:
        yield new_tour


@steps.of_updates(
    "build-1.0.0",
    "boot-1.0.0",
    "container",
    "build-1.1.0",
    "update-1.1.0",
    "bad-health-1.2.0",
    "cannot-boot-1.2.1",
)
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)
