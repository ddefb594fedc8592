"""Let the requests of an application wait during a move, and measure what visitors notice.

A hold is a lock, so it ends with its process. If that was killed, the next ``destinations.update``
releases the requests, after a minute at the latest.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import replace

from proa.machine.apps import requests
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App
from proa.machine.apps.web import destinations, proxy
from proa.machine.fleet import store as map_store
from proa.machine.system import file_locks, request_log
from proa.wire.delays import Delays
from proa.wire.fleet_map import PROXY_PORT

_DRAIN_SECONDS = 30
_SETTLE_SECONDS = 30
_QUIET_SECONDS = 1.5
"""The count ends when no held request has been answered for so long."""
_POLL_SECONDS = 0.25


class Hold:
    """A hold of one application on this machine."""

    def __init__(self, app: App) -> None:
        self.delays = Delays()
        self._app = app
        self._system = app.system
        self._lock = contextlib.ExitStack()
        self._offsets = request_log.read(app.system, {}).offsets
        self._began = self._system.monotonic()
        self._released = 0.0
        self._last_held = 0.0
        """When a request has last ended that began before the release."""

    def release(self) -> None:
        """Send the requests to where the application runs now, without waiting for them."""
        self._lock.close()
        destinations.update(self._app)
        self._released = self._released or self._system.monotonic()

    def begin(self) -> None:
        """Let new requests wait, and wait for those in progress."""
        app = self._app
        self._lock.enter_context(file_locks.acquire(destinations.hold_file(app), shared=True))
        destinations.update(app)
        addresses = proxy.addresses(app, destinations.routes(app))
        targets = sorted({(address, route.port) for route, address in addresses.items()})
        proxy.drain(self._system, targets, _DRAIN_SECONDS)

    def count(self) -> None:
        """Add the requests that have ended since the last call."""
        log = request_log.read(self._system, self._offsets)
        self._offsets = log.offsets
        now = self._system.monotonic()
        for name, seconds, status in request_log.parse(log.texts):
            if name == self._app.name:
                has_failed = status >= 500 or status in request_log.UNANSWERED
                self.delays += Delays(1, int(has_failed), min(seconds, now - self._began))
                if now - seconds < self._released:
                    self._last_held = now

    def settle(self) -> bool:
        """Wait until the held requests have been answered, and return whether they have."""
        system = self._system
        deadline = system.monotonic() + _SETTLE_SECONDS
        while not self._answers() and system.monotonic() < deadline:
            system.sleep(_POLL_SECONDS)
        answered = system.monotonic()
        while (now := system.monotonic()) < deadline:
            if now - max(answered, self._last_held) >= _QUIET_SECONDS:
                return True
            system.sleep(_POLL_SECONDS)
        return False

    def _answers(self) -> bool:
        """Return whether a request is answered that takes the way of the held ones, uncounted."""
        own = map_store.read(self._system).machines[map_store.own_name(self._system)]
        return all(
            requests.status(
                own.address, replace(r, port=PROXY_PORT), requests.target(revision, r)[0]
            )
            for revision in destinations.revisions(self._app)[-1:]
            for r in revision.routes
        )


@contextlib.contextmanager
def held(app: App) -> Iterator[Hold]:
    """Hold the requests during the block. After it, the hold has its :attr:`Hold.delays`."""
    is_served = destinations.routes(app) and proxy.all_ports(app.system)
    if is_served and not proxy.knows_peers(app.system):
        message = f"cannot hold the requests of {app.name}: the proxy does not know its peers yet"
        raise AppError(message, hint="run the command again in a minute")
    hold = Hold(app)
    with _counting(hold):
        try:
            hold.begin()
            yield hold
        finally:
            hold.release()
        is_complete = not destinations.routes(app) or hold.settle()
    hold.delays += Delays(is_complete=is_complete)


@contextlib.contextmanager
def _counting(hold: Hold) -> Iterator[None]:
    """Read the log throughout, because its full files are soon deleted."""
    has_ended = threading.Event()

    def follow() -> None:
        while not has_ended.wait(_POLL_SECONDS):
            hold.count()

    thread = threading.Thread(target=follow, daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
    hold.count()
