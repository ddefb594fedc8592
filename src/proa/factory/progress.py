"""Estimate how long a job on the workstation will take."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping

# Called with what a job is doing: "stage", or "stage: 34 of 90".
Report = Callable[[str], None]

# A report that starts with this stays on the screen.
WARNING = "warning: "

_COUNT = re.compile(r"\b(\d+) of (\d+)\b")


def seconds_left(detail: str, elapsed: float) -> float | None:
    """Return the seconds left of a stage that began ``elapsed`` seconds ago and has a count."""
    count = _COUNT.search(detail)
    if count is None or count[1] == "0":
        return None
    done, total = int(count[1]), int(count[2])
    return elapsed * (total - done) / done


def with_time_left(report: Report, seconds: Mapping[str, float]) -> Report:
    """Return a ``report`` that adds the time left of a whole job: "stage (40 s left)".

    ``seconds`` is how long each stage usually takes, in order.
    """
    stages = list(seconds)
    current, started = "", 0.0

    def report_stage(detail: str) -> None:
        nonlocal current, started
        stage = detail.partition(":")[0]
        if stage not in seconds:
            report(detail)
            return
        now = time.monotonic()
        if stage != current:
            current, started = stage, now
        left = seconds_left(detail, now - started)
        left = seconds[stage] if left is None else left
        left += sum(seconds[later] for later in stages[stages.index(stage) + 1 :])
        report(f"{detail} ({left:.0f} s left)")

    return report_stage
