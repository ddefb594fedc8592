"""Find the updates that make a release fail, with as few builds as possible."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from proa.autopilot.state import Job

Sources = tuple[str, ...]


@dataclass(frozen=True)
class Finding:
    """The ``sources`` to try next or, if the search ``is_over``, those that pass together.

    ``blamed`` has the failure of each source that is to blame. ``failure`` is set if no release can
    pass, whatever its updates are.
    """

    sources: Sources
    blamed: Mapping[str, str]
    is_over: bool = False
    failure: str = ""


def of(job: Job) -> Finding:
    """Return how far the search in a job is."""
    sources = tuple(update.source for update in job.updates)
    failures = {attempt.sources: attempt.failure for attempt in job.attempts}
    if not job.can_hold and failures.get(sources):
        return Finding(sources, {}, is_over=True, failure=failures[sources])
    return search(sources, failures)


def search(sources: Sequence[str], failures: Mapping[Sources, str]) -> Finding:
    """Replay a bisection with the results so far. A release that has passed has the failure "".

    Of two updates that fail only together, the later one is blamed.
    """
    rest, blamed, passing = tuple(sources), dict[str, str](), 0
    while failures.get(rest):
        # The first `passing` sources pass together, and the first `failing` do not.
        failing = len(rest)
        while failing - passing > 1:
            middle = (passing + failing) // 2
            if rest[:middle] not in failures:
                return Finding(rest[:middle], blamed)
            passing, failing = (passing, middle) if failures[rest[:middle]] else (middle, failing)
        # The recipe or the test may be broken, so blame nothing until some release has passed.
        if passing == 0 and () not in failures:
            return Finding((), blamed)
        if passing == 0 and failures[()]:
            return Finding((), {}, is_over=True, failure=failures[()])
        blamed[rest[passing]] = failures[rest[:failing]]
        rest = rest[:passing] + rest[passing + 1 :]
    return Finding(rest, blamed, is_over=rest in failures)
