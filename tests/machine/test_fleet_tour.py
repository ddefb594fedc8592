"""The tour of a fleet."""

import pytest

from proa.lab.tours import fleet
from support import steps

pytestmark = pytest.mark.machine


@pytest.mark.parametrize("step", fleet.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
