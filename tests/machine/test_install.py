"""Proa replaces Debian over SSH, and is installed on an empty machine with Secure Boot."""

from __future__ import annotations

import os
from collections.abc import Sequence

import pytest

from proa import paths
from proa.lab.tours import install, takeover, tour
from proa.lab.tours.tour import Step
from support import steps

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]


@pytest.mark.parametrize(
    "chosen", [install.STEPS, takeover.STEPS], ids=["empty machine", "Debian server"]
)
def test_tour(chosen: Sequence[Step]) -> None:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for step in chosen:
            steps.check(stage, step)


def test_a_server_with_512_mb_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(takeover, "MEMORY_MIB", 512)
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for step in takeover.STEPS:
            if step.name != "rehearse":
                steps.check(stage, step)
