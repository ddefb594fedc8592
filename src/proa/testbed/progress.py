"""Show the steps of publishing, fetching or pruning as the details of one larger step."""

from __future__ import annotations

import contextlib
from contextlib import AbstractContextManager
from dataclasses import dataclass

from proa.factory.progress import Report
from proa.release.progress import Progress, Step


@dataclass
class _InnerStep:
    text: str
    _report: Report

    def report(self, detail: str) -> None:
        self._report(detail)


def within(report: Report) -> Progress:
    """Return a :class:`Progress` that passes details and warnings to ``report``, but no titles."""

    def step(text: str) -> AbstractContextManager[Step]:
        return contextlib.nullcontext(_InnerStep(text, report))

    return Progress(step=step, announce=step, warn=report)
