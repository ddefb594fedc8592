"""The tour of health."""

import pytest

from proa import paths
from proa.lab.tours import health as health_tour
from proa.lab.tours import tour
from support import steps

pytestmark = pytest.mark.machine


@pytest.fixture(scope="module")
def stage():
    with tour.stage(paths.cache_dir(), keep=False) as new_tour:
        yield new_tour


@pytest.mark.parametrize("step", health_tour.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
