"""Send GET and POST requests by HTTPS all the time, verify certificates, and never retry."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

_TIMEOUT = 300


@dataclass(frozen=True)
class Request:
    """A request, and the answer that it must get."""

    method: str
    path: str = "/"
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    status: int = 200
    answer: bytes | None = None
    """The body of the right answer, if it is known."""


@dataclass(frozen=True)
class Server:
    """A machine that serves ``domain``. A ``port`` of the loopback interface leads to its 443."""

    domain: str
    port: int
    root: Path
    """The only certificate authority to trust."""

    def connect(self) -> http.client.HTTPConnection:
        """Return an open connection. Raises :class:`OSError` unless the certificate is valid."""
        context = ssl.create_default_context(cafile=self.root)
        plain = socket.create_connection(("127.0.0.1", self.port), _TIMEOUT)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = http.client.HTTPConnection(self.domain)
        connection.sock = context.wrap_socket(plain, server_hostname=self.domain)
        return connection

    def send(self, request: Request) -> bytes:
        """Send one request, and return the answer. Raises :class:`OSError` if it is wrong."""
        with contextlib.closing(self.connect()) as connection:
            return _exchange(connection, request)


@dataclass
class Record:
    """What the visitors have seen."""

    answered: dict[str, list[float]] = field(default_factory=lambda: {"GET": [], "POST": []})
    """The seconds that each successful request took, by method."""
    failures: list[str] = field(default_factory=list)
    first_seen: dict[bytes, float] = field(default_factory=dict)
    """When each answer to a GET request first arrived, on the monotonic clock."""

    @property
    def slowest(self) -> float:
        return max(itertools.chain(*self.answered.values()), default=0.0)

    def __str__(self) -> str:
        counts = " and ".join(f"{len(times)} {method}" for method, times in self.answered.items())
        return (
            f"{counts} requests were answered, {len(self.failures)} failed; "
            f"the slowest took {self.slowest:.1f} s"
        )


def echo() -> Request:
    """Return a POST request for a service that answers with its body."""
    body = b"order" * 1000
    return Request("POST", body=body, answer=body)


@contextlib.contextmanager
def visiting(
    servers: Sequence[Server],
    get: Request = Request("GET"),
    post: Callable[[], Request] = echo,
    *,
    pause: float = 0.2,
    keep_alive: bool = True,
) -> Iterator[Record]:
    """Send requests to each server before, during and after the ``with`` block.

    Each method has a visitor that opens a connection for every request, and with ``keep_alive``
    another one that keeps its connection. Each waits for ``pause`` seconds between two requests.
    """
    record = Record()
    stop = threading.Event()
    visitors = [
        _Visitor(server, make_request, record, keep_alive=keeps)
        for server in servers
        for make_request in (lambda: get, post)
        for keeps in {False, keep_alive}
    ]

    def repeat(visitor: _Visitor) -> None:
        while not stop.wait(pause):
            visitor.visit()
        visitor.visit()
        visitor.close()

    threads = [threading.Thread(target=repeat, args=[each], daemon=True) for each in visitors]
    for visitor, thread in zip(visitors, threads, strict=True):
        visitor.visit()
        thread.start()
    try:
        yield record
    finally:
        stop.set()
        for thread in threads:
            thread.join()


class _Visitor:
    """Sends one request after another to a server."""

    def __init__(
        self,
        server: Server,
        make_request: Callable[[], Request],
        record: Record,
        *,
        keep_alive: bool,
    ) -> None:
        self._server = server
        self._make_request = make_request
        self._record = record
        self._keep_alive = keep_alive
        self._connection: http.client.HTTPConnection | None = None

    def visit(self) -> None:
        request = self._make_request()
        started = time.monotonic()
        try:
            answer = _exchange(self._open(), request)
        except OSError as error:
            self._record.failures.append(f"{time.strftime('%X')} {request.method}: {error!r}")
            self.close()
            return
        now = time.monotonic()
        self._record.answered[request.method].append(now - started)
        if request.method == "GET":
            self._record.first_seen.setdefault(answer, now)
        if not self._keep_alive:
            self.close()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _open(self) -> http.client.HTTPConnection:
        """Return a connection. Like a browser, notice if the server has closed an idle one."""
        current = self._connection.sock if self._connection else None
        if self._connection is None or current is None or select.select([current], [], [], 0)[0]:
            self.close()
            self._connection = self._server.connect()
        return self._connection


def _exchange(connection: http.client.HTTPConnection, request: Request) -> bytes:
    try:
        connection.request(request.method, request.path, request.body, dict(request.headers))
        response = connection.getresponse()
        answer = response.read()
    except http.client.HTTPException as error:
        raise ConnectionError(repr(error)) from None
    if response.status != request.status or request.answer not in (None, answer):
        raise ConnectionError(f"wrong answer: {response.status} {answer[:80]!r}")
    return answer
