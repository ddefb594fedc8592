"""The lab's fleet as a fixture: ``lab = lab_fleet.fixture("web-1", "web-2")`` in a test file."""

import functools

import pytest

from proa.lab.machines import fleet


def fixture(*names, **options):
    """Return a fixture for a module. A failed test shows the journals; see conftest.py."""

    @pytest.fixture(scope="module")
    def lab(stage):
        report = functools.partial(print, flush=True)
        with fleet.running(stage.site, names, report, **options) as running:
            yield running

    return lab
