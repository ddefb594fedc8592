"""The tour of a server with mirrored, encrypted disks."""

import os

import pytest

from proa import paths
from proa.lab.tours import metal, tour
from support import steps

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


@pytest.fixture(scope="module")
def stage():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        yield stage


@pytest.mark.parametrize("step", metal.STEPS, ids=lambda step: step.name)
def test_step(stage, step):
    steps.check(stage, step)
    if step.name == "boot":
        assert stage.run("findmnt -no FSTYPE /") == "xfs"
        stage.run("cp --reflink=always .bashrc copy")
