"""Estimate how long a job on the workstation will take."""

from __future__ import annotations

import functools
import lzma
import re
import time
from collections.abc import Mapping

from proa.progress import Report

# How long the sample of pace() takes at a pace of 1, and for how many seconds of a job it counts.
_SAMPLE_SECONDS = 0.05
_SAMPLE_WEIGHT = 10.0

_COUNT = re.compile(r"\b(\d+) of (\d+)\b")


def seconds_left(detail: str, elapsed: float) -> float | None:
    """Return the seconds left of a stage that began ``elapsed`` seconds ago and has a count."""
    count = _COUNT.search(detail)
    if count is None or count[1] == "0":
        return None
    done = int(count[1])
    total = int(count[2])
    return elapsed * (total - done) / done


@functools.cache
def pace() -> float:
    """Return how many times longer this host needs than the one that the estimates come from."""
    data = repr([n * n for n in range(20_000)]).encode()
    started = time.perf_counter()
    for _ in range(3):
        lzma.compress(data, preset=2)
    return (time.perf_counter() - started) / _SAMPLE_SECONDS


def estimate(seconds: float) -> str:
    """Say how long this host needs for a job that takes ``seconds`` at a pace of 1."""
    minutes = round(seconds * pace() / 60)
    return f"about {minutes} minutes" if minutes > 1 else "about a minute"


def with_time_left(report: Report, seconds: Mapping[str, float]) -> Report:
    """Return a ``report`` that adds the time left of a whole job: "stage (40 s left)".

    ``seconds`` is how long each stage takes at a pace of 1, in order. Finished stages correct the
    pace. Those with 0 seconds do not: they depend on the network.
    """
    stages = list(seconds)
    current = ""
    started = 0.0
    expected, spent = _SAMPLE_WEIGHT, _SAMPLE_WEIGHT * pace()

    def report_stage(detail: str) -> None:
        nonlocal current, started, expected, spent
        stage = detail.partition(":")[0]
        if stage not in seconds:
            report(detail)
            return
        now = time.monotonic()
        if stage != current:
            if seconds.get(current):
                expected, spent = expected + seconds[current], spent + now - started
            current = stage
            started = now
        left = sum(seconds[later] for later in stages[stages.index(stage) :]) * spent / expected
        left += seconds_left(detail, now - started) or 0
        report(f"{detail} ({left:.0f} s left)")

    return report_stage
