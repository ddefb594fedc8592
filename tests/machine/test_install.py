"""Proa is installed on an empty machine with Secure Boot."""

import os

import pytest

from proa import paths
from proa.lab.tours import install, tour
from support import steps

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


def test_tour():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for step in install.STEPS:
            steps.check(stage, step)
