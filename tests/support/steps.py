"""Steps of the tour as tests."""

from __future__ import annotations

import pytest

from proa.lab.tours import tour, updates
from proa.lab.tours.tour import Step, Tour

UPDATES = {step.name: step for step in (*updates.STEPS, *updates.BIOS_STEPS)}


def of_updates(*names: str) -> pytest.MarkDecorator:
    """Give a test these steps of the tour of updates, as its parameter ``step``."""
    return pytest.mark.parametrize("step", [UPDATES[name] for name in names], ids=names)


def check(shared: Tour, step: Step) -> None:
    """Run ``step``, which must succeed. Skip it if an earlier step failed."""
    if shared.failed:
        pytest.skip(f"needs {shared.failed}, which failed")
    result = tour.perform(shared, step)
    print(*result.evidence, sep="\n")
    if not result.ok:
        print("console:", *tour.serial_tail(shared), sep="\n")
        if shared.provider:
            journal = shared.provider.run("proa ssh web-1 sudo journalctl --boot --lines 400")
            print("journal of web-1:", journal.stdout, sep="\n")
    assert result.ok, result.error
