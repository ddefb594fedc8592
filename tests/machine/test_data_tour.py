"""The tour of data."""

import pytest

from proa.lab.tours import data
from support import steps

pytestmark = pytest.mark.machine


@pytest.mark.parametrize("step", data.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
