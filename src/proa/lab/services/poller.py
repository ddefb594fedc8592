"""Poll an HTTP server to measure its downtime."""

from __future__ import annotations

import itertools
import threading
import time
import urllib.error
import urllib.request
from dataclasses import dataclass


@dataclass(frozen=True)
class Answer:
    """When a request was sent and answered (monotonic clock), and whether the answer was right."""

    sent: float
    received: float
    ok: bool


@dataclass(frozen=True)
class Summary:
    """Counts of requests; ``longest_gap`` is the longest time between good answers, in seconds."""

    requests: int
    missed: int
    longest_gap: float

    def __str__(self) -> str:
        return (
            f"{self.requests - self.missed} of {self.requests} requests answered, "
            f"longest gap {self.longest_gap:.1f} s"
        )


def summarize(answers: list[Answer]) -> Summary:
    """Count the answers and find the longest time without a good one."""
    good = [answer.received for answer in answers if answer.ok]
    edges = [answers[0].sent, *good, answers[-1].received] if answers else []
    gaps = [later - earlier for earlier, later in itertools.pairwise(edges)]
    return Summary(len(answers), len(answers) - len(good), max(gaps, default=0.0))


class Poller:
    """Polls ``url`` during the ``with`` block. An answer is good if it contains ``text``.

    There are ``interval`` seconds between requests, and each may take ``timeout`` seconds.
    """

    def __init__(
        self, url: str, text: str, *, interval: float = 0.5, timeout: float = 30.0
    ) -> None:
        self._interval = interval
        self._timeout = timeout
        self._url = url
        self._text = text
        self._answers: list[Answer] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Poller:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop.set()
        self._thread.join()

    def summary(self) -> Summary:
        """Summarize the answers so far."""
        return summarize(list(self._answers))

    def _run(self) -> None:
        while not self._stop.is_set():
            sent = time.monotonic()
            ok = self._text in fetch(self._url, self._timeout)
            self._answers.append(Answer(sent, time.monotonic(), ok))
            self._stop.wait(self._interval)


def fetch(url: str, timeout: float = 10.0) -> str:
    """Return the page at ``url``, or "" if it cannot be downloaded."""
    try:
        with urllib.request.urlopen(url, timeout=timeout) as answer:  # noqa: S310 (our own URL)
            page: bytes = answer.read(1 << 20)
            return page.decode(errors="replace")
    except (urllib.error.URLError, OSError):
        return ""
