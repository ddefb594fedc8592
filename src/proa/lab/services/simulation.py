"""Run simulated machines against an update server on this host.

They share a few connections, so that a fleet needs less processor time than its server.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import ipaddress
import threading
import time
from collections import Counter
from dataclasses import dataclass
from urllib.parse import urlsplit

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from proa.lab.services.simulated_machine import Behaviour, Machine, Phase
from proa.wire import omaha, report
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

_CONNECTIONS = 16
_REQUEST_SECONDS = 30
_PAUSE = 0.05
_KEEP_ALIVE = 2  # seconds; the server closes idle connections after 5


@dataclass(frozen=True)
class Summary:
    """The state of a fleet. ``versions`` and ``rolled_back`` count machines by version.

    ``errors`` counts requests without a valid answer, and ``last_error`` describes the last one.
    ``enrolled`` counts the machines whose signatures the server trusts.
    """

    machines: int
    enrolled: int
    versions: dict[str, int]
    updating: int
    rolled_back: dict[str, int]
    silent: int
    answers: int
    errors: int
    last_error: str

    def __str__(self) -> str:
        parts = [f"{count:,} on {version}" for version, count in self.versions.items()]
        parts += [f"{count:,} rolled back from {v}" for v, count in self.rolled_back.items()]
        others = {"updating": self.updating, "silent": self.silent}
        return ", ".join(parts + [f"{count:,} {name}" for name, count in others.items() if count])


def address(url: str) -> tuple[str, int]:
    """Return the host and port of a URL, or raise :class:`UserError` if it is not on loopback."""
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        host = "127.0.0.1" if parts.hostname == "localhost" else parts.hostname or ""
        if parts.scheme == "http" and ipaddress.ip_address(host).is_loopback:
            return host, parts.port or 80
    raise UserError(
        f"cannot use {url}: simulated machines connect only to this host, and only with http",
        hint="start a server with `proa serve`, and use its URL, such as http://127.0.0.1:8080",
        kind=ErrorKind.USAGE,
    )


def private_key(machine: Machine) -> Ed25519PrivateKey:
    """Return the key of a simulated machine. It is no secret: it follows from the seed."""
    return Ed25519PrivateKey.from_private_bytes(machine.derive("key"))


def message(machine: Machine, number: int, token: str = "") -> bytes:
    """Return the next HTTP request of a machine. ``number`` must grow with each request."""
    body = omaha.dump_request(omaha.Request((machine.request(),)))
    head = f"POST /v1/update/ HTTP/1.1\r\nHost: localhost\r\nContent-Type: {omaha.CONTENT_TYPE}\r\n"
    if not machine.behaviour.legacy:
        key = private_key(machine)
        proof = token and report.token_proof(token, machine.machine_id, report.public_key(key))
        head += f"{report.HEADER}: {report.sign(key, number, body, token=proof)}\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


class Fleet:
    """Runs ``size`` machines in a thread during the ``with`` block. They enrol with ``token``."""

    def __init__(self, url: str, size: int, behaviour: Behaviour, token: str = "") -> None:
        self.machines = [Machine(behaviour, number) for number in range(1, size + 1)]
        self._address = address(url)
        self._token = token
        self._queue = [(0.0, index) for index in range(size)]
        self._enrolled: set[int] = set()
        self._number = self._answers = self._errors = 0
        self._last_error = ""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    def __enter__(self) -> Fleet:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stop.set()
        self._thread.join()

    def summary(self) -> Summary:
        """Count the machines as they are now."""
        phases = Counter(machine.phase for machine in self.machines)
        idle = (machine for machine in self.machines if machine.phase is Phase.IDLE)
        return Summary(
            machines=len(self.machines),
            enrolled=len(self._enrolled),
            versions=dict(sorted(Counter(machine.version for machine in idle).items())),
            updating=len(self.machines) - phases[Phase.IDLE] - phases[Phase.SILENT],
            rolled_back=dict(Counter(v for machine in self.machines for v in machine.failed)),
            silent=phases[Phase.SILENT],
            answers=self._answers,
            errors=self._errors,
            last_error=self._last_error,
        )

    async def _run(self) -> None:
        # The end of the event loop cancels the workers.
        workers = [asyncio.create_task(self._work()) for _ in range(_CONNECTIONS)]
        while not self._stop.is_set():
            ended, _ = await asyncio.wait(workers, timeout=_PAUSE)
            for worker in ended:
                worker.result()

    async def _work(self) -> None:
        """Send the requests that are due, one after another."""
        with contextlib.closing(_Connection(self._address)) as connection:
            while True:
                if not self._queue or self._queue[0][0] > time.monotonic():
                    await asyncio.sleep(_PAUSE)
                    continue
                _, index = heapq.heappop(self._queue)
                machine = self.machines[index]
                try:
                    machine.receive(await self._ask(machine, connection), time.monotonic())
                    self._answers += 1
                except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
                    connection.close()
                    self._last_error = _describe(error)
                    self._errors += 1
                    machine.miss(time.monotonic())
                heapq.heappush(self._queue, (machine.due, index))

    async def _ask(self, machine: Machine, connection: _Connection) -> omaha.AppResponse:
        # Numbers follow the clock, so that they also grow when the fleet is started again.
        self._number = max(self._number + 1, time.time_ns() // 1000)
        token = "" if machine.number in self._enrolled else self._token
        async with asyncio.timeout(_REQUEST_SECONDS):
            status, headers, body = await connection.send(message(machine, self._number, token))
        if status != 200:
            self._number = max(self._number, int(headers.get(report.LAST_NUMBER.lower(), 0)))
            text = printable(body[:200].decode(errors="replace").strip())
            raise ValueError(f"HTTP status {status}: {text}")
        (answer,) = omaha.load_response(body).apps
        if answer.status == omaha.UNKNOWN_GROUP:
            raise ValueError(f"it has no group or channel {machine.behaviour.group!r}")
        if answer.trust == "signed":
            self._enrolled.add(machine.number)
        else:
            self._enrolled.discard(machine.number)
        return answer


class _Connection:
    """An HTTP connection that is opened when it is needed. Answers must have a Content-Length."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._used = 0.0

    async def send(self, request: bytes) -> tuple[int, dict[str, str], bytes]:
        """Return the status, the headers in lower case, and the body of the answer."""
        if self._streams is None or time.monotonic() - self._used > _KEEP_ALIVE:
            self.close()
            self._streams = await asyncio.open_connection(*self._address)
        reader, writer = self._streams
        writer.write(request)
        first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").lower().splitlines()
        headers = {name: value for name, _, value in (line.partition(": ") for line in lines)}
        body = await reader.readexactly(min(int(headers.get("content-length", 0)), omaha.MAX_BYTES))
        self._used = time.monotonic()
        return int(first.partition(" ")[2][:3]), headers, body

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


def _describe(error: Exception) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, EOFError):
        return "the connection was closed"
    return str(error) or f"no answer within {_REQUEST_SECONDS} s"
