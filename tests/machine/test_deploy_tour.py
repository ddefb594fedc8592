"""The tour of applications."""

import pytest

from proa.lab.tours import deploy
from support import steps

pytestmark = pytest.mark.machine


@pytest.mark.parametrize("step", deploy.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
