"""Limit how many update checks that change nothing are logged.

A small fleet gets a line with the reason for every answer. A large one must not flood the log.
"""

from __future__ import annotations

import time
from collections.abc import Callable

AT_ONCE = 100
PER_MINUTE = 10


class LogLimit:
    """A token bucket. It is not thread-safe."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._lines = float(AT_ONCE)
        self._last = monotonic()

    def take(self, requested: int) -> int:
        """Return how many of the ``requested`` lines may be logged now."""
        now = self._monotonic()
        self._lines = min(self._lines + (now - self._last) * PER_MINUTE / 60, AT_ONCE)
        self._last = now
        granted = min(requested, int(self._lines))
        self._lines -= granted
        return granted
