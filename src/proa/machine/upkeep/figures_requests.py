"""Count the requests in the proxy's log, and delete its full files."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from proa.machine.system import request_log
from proa.machine.system.machine import System
from proa.wire import figures
from proa.wire.figures import Usage

_TIMEOUT_SECONDS = 5
"""A request is an error if its visitor has given up after this long."""


def count(system: System, offsets: Mapping[str, int]) -> tuple[dict[str, Usage], dict[str, int]]:
    """Return each application's requests after the offsets in the files, and the new offsets."""
    log = request_log.read(system, offsets)
    for key, path in log.finished.items():  # nothing has been added to it for a minute
        path.unlink(missing_ok=True)
        del log.offsets[key]
    return summarize(log.texts), log.offsets


def summarize(texts: Iterable[bytes]) -> dict[str, Usage]:
    """Return the usage of each application in lines of the log."""
    durations = defaultdict[str, list[float]](list)
    errors = Counter[str]()
    for name, seconds, status in request_log.parse(texts):
        durations[name].append(seconds)
        if status in request_log.UNANSWERED:
            errors[name] += seconds >= _TIMEOUT_SECONDS
        elif status >= 500:
            errors[name] += 1
    usages = {}
    for name, times in durations.items():
        times.sort()
        slow = len(times) - bisect_left(times, figures.SLOW_SECONDS)
        weighted = round(times[(len(times) - 1) // 2] * 1e6) * len(times)
        usages[name] = Usage(1, len(times), errors[name], slow, weighted)
    return usages
