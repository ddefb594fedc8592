"""Limit the lines in the log that anybody can cause."""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Iterator

from proa.server.updates.checks import untrusted_log

LINES_PER_HOUR = 1000
"""Of each logger and level, so that warnings cannot hide errors."""
MAX_LINE = 400

_LOGGERS = (untrusted_log.name, "uvicorn.error", "asyncio")


class HourlyLimit(logging.Filter):
    """Shortens lines, and lets a limited number of them pass in each hour."""

    def __init__(self) -> None:
        super().__init__()
        self._hour = 0
        self._lines = Counter[tuple[str, int]]()

    def filter(self, record: logging.LogRecord) -> bool:
        if (hour := int(record.created // 3600)) != self._hour:
            self._hour = hour
            self._lines.clear()
        kind = (record.name, record.levelno)
        self._lines[kind] += 1
        if self._lines[kind] > LINES_PER_HOUR:
            return False
        record.msg = record.getMessage()[:MAX_LINE]
        record.args = ()
        if self._lines[kind] == LINES_PER_HOUR:
            record.msg += " (further lines of this kind are not logged in this hour)"
        return True


@contextlib.contextmanager
def applied() -> Iterator[None]:
    """Limit the log during the ``with`` block."""
    limit = HourlyLimit()
    with contextlib.ExitStack() as cleanup:
        for logger in map(logging.getLogger, _LOGGERS):
            logger.addFilter(limit)
            cleanup.callback(logger.removeFilter, limit)
        yield
