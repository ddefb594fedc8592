"""The tour: a machine in systemd-nspawn updates, fails, and rolls back."""

from __future__ import annotations

import os

import pytest

from proa.lab.tours import updates
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize("step", updates.STEPS, ids=lambda step: str(step.name))
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)
