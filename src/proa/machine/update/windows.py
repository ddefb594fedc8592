"""Reboot windows: the times at which the machine may reboot by itself."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from datetime import UTC, datetime

from proa.machine.system.machine import System
from proa.machine.update.settings import Window

_ELAPSE = re.compile(r"(?:Next elapse|\(in UTC\)): \w+ (\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC")


def opening(system: System, windows: Sequence[Window]) -> float | None:
    """Return when the current or next window opens, in seconds since 1970, or None for never.

    It is in the past while a window is open.
    """
    openings = [_opening(system, window) for window in windows]
    return min((time for time in openings if time is not None), default=None)


def _opening(system: System, window: Window) -> float | None:
    # A window that opened less than its length ago is still open.
    since = f"--base-time=@{int(system.now() - window.seconds) - 1}"
    command = ["systemd-analyze", "calendar", "--iterations=1", since, "--", window.start]
    elapses = _ELAPSE.findall(system.run(command, 60).output)
    if not elapses:
        return None
    return datetime.strptime(elapses[-1], "%Y-%m-%d %H:%M:%S").replace(tzinfo=UTC).timestamp()


def seconds_until_open(system: System, windows: Sequence[Window]) -> int | None:
    """Return the seconds until a window opens: 0 while one is open, and None if none ever opens."""
    time = opening(system, windows)
    return None if time is None else max(math.ceil(time - system.now()), 0)
