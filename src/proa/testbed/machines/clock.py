"""A clock for timeouts that stands still while a machine waits for the host's processors.

A fleet's first machine tests releases in the time that its applications leave over. By the host's
clock, a slow test there would look like a release that hangs.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path


class MachineClock:
    """Counts the seconds in which a machine has been running or idle."""

    def __init__(self) -> None:
        self._delays: dict[int, float] = {}
        """How long each process of the machine has waited. A power cycle starts another."""

    def read(self, pid: int | None) -> float:
        """Return the time. ``pid`` is the process that runs the machine now, if there is one."""
        if pid is not None:
            self._delays[pid] = max([self._delays.get(pid, 0), *_delays_of_threads(pid)])
        return time.monotonic() - sum(self._delays.values())


def _delays_of_threads(pid: int) -> Iterator[float]:
    """Yield how many seconds each thread of a process has waited for a processor."""
    with contextlib.suppress(OSError):  # the process or a thread has just ended
        for thread in Path(f"/proc/{pid}/task").iterdir():
            _running, waiting, _turns = (thread / "schedstat").read_text().split()
            yield int(waiting) / 1e9
