"""The tour of health."""

import pytest

from proa.lab.tours import health
from support import steps

pytestmark = pytest.mark.machine


@pytest.mark.parametrize("step", health.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
