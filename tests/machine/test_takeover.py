"""Proa replaces Debian over SSH."""

import os

import pytest

from proa import paths
from proa.lab.tours import takeover, tour
from support import steps

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


def test_tour():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for step in takeover.STEPS:
            steps.check(stage, step)


def test_a_server_with_512_mb_is_replaced(monkeypatch):
    monkeypatch.setattr(takeover, "MEMORY_MIB", 512)
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for step in takeover.STEPS:
            if step.name != "rehearse":
                steps.check(stage, step)
