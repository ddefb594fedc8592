"""HTTP connections with limits on the time and memory of requests, so that none blocks others."""

from __future__ import annotations

import asyncio
from typing import Any

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from proa.server.web import budget

# From the opening of the connection, or the previous response, to the end of the request.
REQUEST_SECONDS = 20
_HEADER_BYTES = 200
"""What the objects of a parsed header take."""


class LimitedServerState(ServerState):
    """Uvicorn's state of a server, with the connections that wait for a request, oldest first."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: dict[LimitedConnection, float] = {}
        self.timer: asyncio.TimerHandle | None = None
        self.budget = budget.Budget()


class LimitedConnection(H11Protocol):
    """A connection of uvicorn that is closed when its client does not finish a request in time.

    When ``limit_concurrency`` is reached, a new connection replaces the one that has waited longest
    for its request. The bytes of a large request count in the budget until it is answered.
    """

    server_state: LimitedServerState
    _size = 0
    """The bytes of its present request, with what was received after it."""
    _running = 0
    """How many of its requests the application is working on."""
    _is_lost = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app = self._run
        # A response then waits until the kernel has all of its previous part.
        transport.set_write_buffer_limits(0)
        if limit := self.limit_concurrency:
            waiting = self.server_state.waiting
            if waiting and len(self.connections) >= limit:
                self.server_state.budget.drop(next(iter(waiting)))
            if len(self.connections) < limit:
                # Uvicorn also counts the requests of dropped connections until they have ended.
                self.limit_concurrency = 2 * limit
        self._watch()

    def data_received(self, data: bytes) -> None:
        if self._hold(self._size + _memory(data)):
            super().data_received(data)
        if self.conn.our_state is h11.DONE:  # after an early response, the body is discarded
            self._count_remains()

    def handle_events(self) -> None:
        previous = self.cycle
        super().handle_events()
        self._watch()
        if self.cycle is not previous and self.flow.write_paused:
            # It sends further requests without reading the responses.
            self.server_state.budget.drop(self)

    def on_response_complete(self) -> None:
        self.cycle.body = self.cycle.body[:0]  # in Debian's uvicorn, these are bytes
        self._count_remains()
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.server_state.waiting.pop(self, None)
        self.app = None  # without this cycle, the buffers are freed at once
        self._is_lost = True
        self._release_if_over()

    def may_drop(self) -> bool:
        """Return whether it waits for its client, and its request has no valid token."""
        return self in self.server_state.waiting and not self._is_authorized()

    def drop(self) -> None:
        """Close the connection at once."""
        self.server_state.waiting.pop(self, None)
        self.connections.discard(self)
        self.transport.abort()

    async def _run(self, *arguments: Any) -> None:
        self._running += 1
        try:
            await self.config.loaded_app(*arguments)
        finally:
            self._running -= 1
            self._release_if_over()

    def _release_if_over(self) -> None:
        # A client that has gone away may have left a request that waits for the database.
        if self._is_lost and not self._running:
            self.server_state.budget.release(self)

    def _is_authorized(self) -> bool:
        is_open = self.cycle is not None and not self.cycle.response_complete
        return is_open and budget.AUTHORIZED in self.scope["state"]

    def _hold(self, size: int) -> bool:
        """Count ``size`` bytes for this connection, or drop it and return False."""
        shared = self.server_state.budget
        if size > budget.FREE_BYTES and not shared.reserve(self, size, force=self._is_authorized()):
            shared.drop(self)
            return False
        self._size = size
        return True

    def _count_remains(self) -> None:
        """Count what is left of an answered request: its head, and the start of the next one."""
        if self.transport.is_closing():
            return
        size = _memory(self.conn.trailing_data[0])
        if self._size > budget.FREE_BYTES:
            self.server_state.budget.release(self)
            size += len(self.scope["raw_path"]) + len(self.scope["query_string"])
            size += sum(len(name) + len(value) + _HEADER_BYTES for name, value in self.headers)
        self._hold(size)

    def _watch(self) -> None:
        """Run the deadline exactly while the request is incomplete."""
        state = self.server_state
        if self.conn.their_state not in (h11.IDLE, h11.SEND_BODY):
            state.waiting.pop(self, None)
        elif self not in state.waiting:
            deadline = self.loop.time() + REQUEST_SECONDS
            state.waiting[self] = deadline
            state.timer = state.timer or self.loop.call_at(deadline, self._expire)

    def _expire(self) -> None:
        """Close all late connections. One timer costs less than one for each request."""
        state = self.server_state
        state.timer = None
        for connection, deadline in list(state.waiting.items()):
            if deadline > self.loop.time():
                state.timer = self.loop.call_at(deadline, self._expire)
                return
            state.budget.drop(connection)


def _memory(data: bytes) -> int:
    """Return what received bytes take once they are parsed. Each line could be a header."""
    return len(data) + _HEADER_BYTES * data.count(b"\n")
