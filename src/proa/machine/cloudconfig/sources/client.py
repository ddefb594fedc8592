"""Client for metadata services. It retries while a service is slow or failing, and rejects answers
that cannot be metadata.

A cloud's service is on the local link, so it is never asked through a proxy, and cannot redirect to
another server. :class:`WebClient` is for the URLs that an owner chooses.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NoReturn

from proa.machine.cloudconfig.document import MAX_BYTES, Problem
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources.reading import json_object
from proa.machine.cloudconfig.sources.source import Source
from proa.machine.system import FetchError, http
from proa.wire.record import dataclass

PARALLEL = 16
"""Concurrent requests of one source."""
NOT_READY_SECONDS = 90.0
"""How long a service may answer "not ready". Azure documents up to 70 seconds."""
SOON_TRIES = 3
"""Tries for something that a machine can do without."""
MAX_PAUSE = 30.0
"""Longest pause in seconds that a server can ask for."""

NO_NETWORK_PAUSE = 0.2
"""Seconds between tries while this machine has no network. Nothing is sent then, and the first
request should follow as soon as the network is up."""

_PAGE = (b"<!doctype html", b"<html")


@dataclass(frozen=True)
class Timeouts:
    """Timeouts and retry intervals for a metadata service, in seconds.

    ``request`` limits one request, from connecting to the last byte, and ``deadline`` all of them.
    The pause between two tries doubles from ``first_pause`` to ``longest_pause``. ``grace`` is how
    long a source that has answered waits for one with a higher priority. The other numbers are
    coreos-cloudinit's.
    """

    request: float = 10.0
    deadline: float = 300.0
    first_pause: float = 0.1
    longest_pause: float = 5.0
    grace: float = 1.0
    now: Callable[[], float] = time.monotonic
    wait: Callable[[threading.Event, float], bool] = threading.Event.wait


TIMEOUTS = Timeouts()


def pauses(timeouts: Timeouts, vary: Callable[[], float]) -> Iterator[float]:
    """Yield the seconds between tries. They double, and ``vary`` (a random number from 0 to 1)
    shortens each by up to half, so that machines that start together do not retry together."""
    pause = timeouts.first_pause
    while True:
        yield pause * (0.5 + 0.5 * vary())
        pause = min(pause * 2, timeouts.longest_pause)


class Client:
    """The requests of one source. They share one deadline, and end when ``stop`` is set.

    Paths are appended to ``base``. A cloud sets the ``headers`` of its requests, the headers that
    each answer must have, and the status codes that mean "not ready yet".
    """

    redirects: http.Redirects = "same server"

    def __init__(self, name: str, base: str, timeouts: Timeouts) -> None:
        self.name = name
        self.base = base
        self.timeouts = timeouts
        self.end = timeouts.now() + timeouts.deadline
        self.stop = threading.Event()
        self.headers: Mapping[str, str] = {}
        self.answer_headers: Mapping[str, str] = {}
        self.not_ready: Collection[int] = ()
        self.problems: list[Problem] = []
        self.last_error = ""

    def until[T](self, call: Callable[[], T], tries: int = 0) -> T:
        """Return what ``call`` returns, repeating it after temporary failures.

        ``tries`` limits how often, 0 only by the deadline.
        """
        count = 0
        ready_by = self.end
        reason: FetchError | None = None
        waits = pauses(self.timeouts, random.random)
        while True:
            count += 1
            try:
                return call()
            except FetchError as error:
                now = self.timeouts.now()
                # If the deadline cut this try short, the reason of the one before says more.
                if reason is None or now < self.end:
                    reason = error
                self.last_error = str(reason)
                retry = error.temporary
                if error.status in self.not_ready:
                    ready_by = min(ready_by, now + NOT_READY_SECONDS)
                    retry = now < ready_by
                pause = min(NO_NETWORK_PAUSE, self.timeouts.longest_pause)
                if not error.offline:
                    pause = max(next(waits), min(error.retry_after, MAX_PAUSE))
                last = count == tries or now + pause >= self.end
                if not retry or last or self.timeouts.wait(self.stop, pause):
                    raise reason from None

    def once(self, path: str, method: str = "GET", content: bytes | None = None) -> bytes:
        """Send one request and return the answer, or raise FetchError."""
        return self._send(path, method, content, proxy=False)

    def _send(self, path: str, method: str, content: bytes | None, *, proxy: bool) -> bytes:
        url = self.base + path
        left = min(self.timeouts.request, self.end - self.timeouts.now())
        if left <= 0:
            raise FetchError("timed out", place=http.shown(url))
        with http.request(
            method, url, self.headers, content, seconds=left, redirects=self.redirects, proxy=proxy
        ) as response:
            body = response.read(MAX_BYTES)
        if body[:64].lstrip().lower().startswith(_PAGE):
            self.reject(path, "is a web page, not metadata")
        for name, value in self.answer_headers.items():
            if response.headers.get(name.lower()) != value:
                self.reject(path, f"has no header {name}: {value}")
        return body

    def get(self, path: str, tries: int = 0) -> bytes:
        """Return the answer, with the retries of :meth:`until`."""
        return self.until(lambda: self.once(path), tries)

    def description(self, path: str, key: str) -> dict[str, Any]:
        """Return the JSON object that describes the instance. It must have ``key``."""
        raw = json_object(self.get(path), path, [])
        if key not in raw:
            self.reject(path, "is not the description of an instance")
        return raw

    def optional(self, path: str, tries: int = SOON_TRIES) -> bytes | None:
        """Return an item that the machine can do without, or None, with a warning if it failed."""
        try:
            return self.get(path, tries)
        except FetchError as error:
            if error.status not in (404, 410):
                self.problems.append(Problem("warning", f"{error}; left out"))
            return None

    def user_data(self, path: str) -> bytes | None:
        """Return the user-data, or None if there is none.

        A failure becomes a problem instead of an exception: the service's SSH keys must still be
        applied, or nobody can log in.
        """
        try:
            return self.get(path)
        except FetchError as error:
            if error.status not in (404, 410):
                self.problems.append(Problem("error", f"cannot read the user-data: {error}"))
            return None

    def in_parallel[T](self, *calls: Callable[[], T]) -> list[T]:
        """Make the calls concurrently and return their results, or raise the first exception."""
        results: list[Any] = [None] * len(calls)

        def work(number: int) -> None:
            try:
                results[number] = (True, calls[number]())
            except Exception as error:
                results[number] = (False, error)

        for start in range(0, len(calls), PARALLEL):
            numbers = range(start, min(start + PARALLEL, len(calls)))
            # Daemons: a request that hangs must not keep the program from ending.
            threads = [threading.Thread(target=work, args=(n,), daemon=True) for n in numbers]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        for succeeded, result in results:
            if not succeeded:
                raise result
        return [result for _, result in results]

    def reject(self, path: str, reason: str) -> NoReturn:
        """Reject an answer for good."""
        place = http.shown(self.base + path)
        raise FetchError(f"the answer {reason}", place=place, temporary=False)

    def source(self, metadata: Metadata, user: bytes | None, vendor: bytes | None = None) -> Source:
        """Return the result, with the problems of all requests."""
        return Source(self.name, metadata, user, tuple(self.problems), vendor)


class WebClient(Client):
    """The requests for an owner's URL. They use the machine's proxy if a direct one fails.

    The document may itself set the proxy. A wrong one must not prevent its correction, and servers
    that identify a machine by its address must see the same one at every boot.
    """

    redirects = "secure"

    def once(self, path: str, method: str = "GET", content: bytes | None = None) -> bytes:
        url = self.base + path
        try:
            return super().once(path, method, content)
        except FetchError as error:
            if error.status or not error.temporary or not http.proxy_host(url):
                raise
            direct = error
        try:
            return self._send(path, method, content, proxy=True)
        except FetchError as error:
            # A proxy may reject a local server that is still starting, so keep trying both.
            if error.status and not (error.status == 403 and url.lower().startswith("http:")):
                raise
            reason = f"{direct.reason}; through the proxy: {error.reason}"
            offline = direct.offline and error.offline
            raise FetchError(reason, place=http.shown(url), offline=offline) from None


Fetch = Callable[[Client, Machine], Source]
"""Reads a source on the network, or raises FetchError."""
