"""HTTP connections with a deadline for requests, so that silent clients cannot block others."""

from __future__ import annotations

import asyncio

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

# From the opening of the connection, or the previous response, to the end of the request.
REQUEST_SECONDS = 20


class State(ServerState):
    """Uvicorn's state of a server, with the connections that wait for a request, oldest first."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: dict[Connection, float] = {}
        self.timer: asyncio.TimerHandle | None = None


class Connection(H11Protocol):
    """A connection of uvicorn that is closed when its client does not finish a request in time.

    When ``limit_concurrency`` is reached, a new connection replaces the one that has waited longest
    for its request.
    """

    server_state: State

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        waiting = self.server_state.waiting
        if waiting and self.limit_concurrency and len(self.connections) >= self.limit_concurrency:
            next(iter(waiting))._drop()
        self._watch()

    def handle_events(self) -> None:
        super().handle_events()
        self._watch()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.server_state.waiting.pop(self, None)

    def _watch(self) -> None:
        """Run the deadline exactly while the request is incomplete."""
        state = self.server_state
        if self.conn.their_state not in (h11.IDLE, h11.SEND_BODY):
            state.waiting.pop(self, None)
        elif self not in state.waiting:
            state.waiting[self] = deadline = self.loop.time() + REQUEST_SECONDS
            state.timer = state.timer or self.loop.call_at(deadline, self._expire)

    def _expire(self) -> None:
        """Close all late connections. One timer costs less than one for each request."""
        state = self.server_state
        state.timer = None
        for connection, deadline in list(state.waiting.items()):
            if deadline > self.loop.time():
                state.timer = self.loop.call_at(deadline, self._expire)
                return
            connection._drop()

    def _drop(self) -> None:
        self.server_state.waiting.pop(self, None)
        self.transport.abort()
