"""The callbacks with which a job on the machine reports what it is doing."""

from __future__ import annotations

from collections.abc import Callable

Report = Callable[[str], None]
"""Receives one line of text for the owner."""

Progress = Callable[[int, int], None]
"""Receives the bytes that are done, and the bytes in all."""


def ignore(_progress: object) -> None:
    """Discard a report."""
