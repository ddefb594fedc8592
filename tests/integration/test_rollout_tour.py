"""The tour of rollouts."""

import os

import pytest

from proa.lab.tours import rollout
from support import steps

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.mark.parametrize("step", rollout.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
