"""The tour of the autopilot."""

import os

import pytest

from proa.lab.tours import autopilot
from support import steps

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.mark.parametrize("step", autopilot.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
