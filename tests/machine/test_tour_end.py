"""The end of the tour on emulated hardware: rejected releases, a rollback by command, and BIOS."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab.tours import tour
from proa.lab.tours.tour import Step, Tour
from support import steps

pytestmark = pytest.mark.machine

# test_boot.py and test_tour.py have these steps.
ELSEWHERE = ("read-only-usr", "idle", "bad-health-1.2.0", "cannot-boot-1.2.1")


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as new_tour:
        yield new_tour


@steps.of_updates(*(name for name in steps.UPDATES if name not in ELSEWHERE))
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)
