"""The guide has the commands that `proa image` prints."""

from __future__ import annotations

from pathlib import Path

import pytest

from proa.factory.platforms.table import PLATFORMS

GUIDE = (Path(__file__).parents[4] / "docs/guides/platforms.md").read_text()
REFERENCE = (Path(__file__).parents[4] / "docs/reference/platforms.md").read_text()


@pytest.mark.parametrize("name", PLATFORMS)
def test_the_guide_describes_each_platform(name: str) -> None:
    assert f"`{name}`" in REFERENCE
    for command in PLATFORMS[name].start:
        assert command.replace("VERSION", "1.1.0") in GUIDE
