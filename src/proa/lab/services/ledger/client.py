"""Send requests to a ledger, each on a new connection, and never retry."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import ssl
import threading
import time
from dataclasses import dataclass
from typing import Any, Protocol, Self

_TIMEOUT = 300


class Reachable(Protocol):
    """An :class:`Endpoint`, or a :class:`proa.lab.services.visitors.Server`."""

    def connect(self) -> http.client.HTTPConnection: ...


@dataclass(frozen=True)
class Endpoint:
    """A ``port`` of the loopback interface that leads to a ledger. Any certificate is accepted."""

    domain: str
    port: int
    tls: bool = True

    def connect(self) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self.domain)
        plain = socket.create_connection(("127.0.0.1", self.port), _TIMEOUT)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sock = plain
        if self.tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection.sock = context.wrap_socket(plain, server_hostname=self.domain)
        return connection


@dataclass(frozen=True)
class Client:
    """Each method raises :class:`OSError`, with the ledger's message, unless it gets a 200."""

    server: Reachable

    def schema(self) -> int:
        """Return the schema of the revision that answers."""
        return int(self._send("GET", "/")["schema"])

    def wait(self, seconds: float = 120) -> int:
        """Wait until the ledger can read its store, and return its schema."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            with contextlib.suppress(OSError):
                return self.schema()
            time.sleep(0.2)
        return self.schema()

    def add(self) -> int:
        """Add an entry, and return its ID."""
        return int(self._send("POST", "/entries"))

    def entries(self) -> set[int]:
        return set(self._send("GET", "/entries"))

    def check(self) -> dict[str, int]:
        """Verify all data. Return its ``schema``, and its size in ``entries`` and ``megabytes``."""
        return dict(self._send("GET", "/check"))

    def fill(self, megabytes: int) -> None:
        """Add ballast, in requests that are short enough for a proxy."""
        for done in range(0, megabytes, 100):
            self._send("POST", f"/fill?megabytes={min(100, megabytes - done)}")

    def _send(self, method: str, path: str) -> Any:
        try:
            with contextlib.closing(self.server.connect()) as connection:
                connection.request(method, path)
                response = connection.getresponse()
                body = response.read()
            if response.status == 200:
                return json.loads(body)
        except (http.client.HTTPException, ValueError) as error:
            raise ConnectionError(f"{method} {path}: {error!r}") from None
        raise ConnectionError(f"{method} {path}: {response.status} {body.decode(errors='replace')}")


@dataclass(frozen=True)
class Failure:
    """A request that has failed. The times are those of the monotonic clock."""

    start: float
    end: float
    text: str


class Writer:
    """Adds entries from several threads, at least once before and once after the ``with`` block.

    Each thread waits for ``pause`` seconds between two requests.
    """

    def __init__(self, server: Reachable, *, threads: int = 3, pause: float = 0.05) -> None:
        self.acknowledged: dict[int, float] = {}
        """When each ID arrived, on the monotonic clock."""
        self.failed: list[Failure] = []
        self.slowest = 0.0
        """The seconds of the slowest request, including those that failed."""
        self._client = Client(server)
        self._pause = pause
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._repeat, daemon=True) for _ in range(threads)]

    def __enter__(self) -> Self:
        self._write()
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._write()

    def __str__(self) -> str:
        return (
            f"{len(self.acknowledged)} writes were acknowledged, {len(self.failures)} failed; "
            f"the slowest took {self.slowest:.1f} s"
        )

    @property
    def failures(self) -> list[str]:
        return [failure.text for failure in self.failed]

    def ids(self, before: float = float("inf")) -> set[int]:
        """Return the IDs that were acknowledged ``before`` a time of the monotonic clock."""
        with self._lock:
            return {entry for entry, arrived in self.acknowledged.items() if arrived < before}

    def _repeat(self) -> None:
        while not self._stop.wait(self._pause):
            self._write()

    def _write(self) -> None:
        started = time.monotonic()
        try:
            entry = self._client.add()
        except OSError as error:
            self.failed.append(Failure(started, time.monotonic(), f"{time.strftime('%X')} {error}"))
        else:
            with self._lock:
                self.acknowledged[entry] = time.monotonic()
        with self._lock:
            self.slowest = max(self.slowest, time.monotonic() - started)
