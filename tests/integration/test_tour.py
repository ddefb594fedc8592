"""The tour: a machine in systemd-nspawn updates, fails, and rolls back."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import tour
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False) as new_tour:
        yield new_tour


@pytest.mark.parametrize("step", tour.STEPS, ids=lambda step: str(step.name))
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)
