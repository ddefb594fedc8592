"""Upload and download files over slow or unreliable links, and resume after interruptions."""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Protocol

import httpx

from proa.factory import atomic
from proa.progress import ignore
from proa.wire.errors import ErrorKind, UserError
from proa.wire.publication import MAX_CHUNK

_MIN_CHUNK = 4 << 10
_FIRST_CHUNK = 32 << 10
# The server closes connections whose request takes 20 seconds.
_CHUNK_SECONDS = 4
PAUSES = (0.0, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0)
_GATEWAY_ERRORS = (502, 503, 504)
# Each one takes minutes, during which the autopilot keeps the lock of the builder.
_MAX_TIMEOUTS = 2


# Called with the number of bytes of the file that have arrived.
OnBytes = Callable[[int], None]
# Raises the error that a response contains, if any.
Check = Callable[[httpx.Response], None]


def next_chunk(size: int, seconds: float) -> int:
    """Return how many bytes to send next, after ``size`` bytes took ``seconds``."""
    fitting = int(size * _CHUNK_SECONDS / max(seconds, 0.001))
    return max(_MIN_CHUNK, min(fitting, 2 * size, MAX_CHUNK))


class Transport(Protocol):
    """Transfers files to and from a repository. :class:`Link` describes the methods."""

    def upload(self, source: Path, sha256: str, progress: OnBytes = ...) -> None: ...

    def has(self, path: str) -> bool: ...

    def read(self, path: str) -> bytes | None: ...

    def download(
        self, path: str, file: Path, size: int, sha256: str, progress: OnBytes
    ) -> None: ...


class Link:
    """The connection to a server. ``http`` sends the token."""

    def __init__(self, url: str, http: httpx.Client, check: Check) -> None:
        self._url = url
        self._http = http
        self._check = check
        self._chunk = _FIRST_CHUNK

    def upload(self, source: Path, sha256: str, progress: OnBytes = ignore) -> None:
        """Send the part of a file that the server does not have yet."""
        size = source.stat().st_size
        # A request without data asks where to continue.
        received = self._retry(functools.partial(self._put, sha256, size, 0, None))
        with source.open("rb") as file:
            while received < size:
                progress(received)
                received = self._retry(functools.partial(self._put, sha256, size, received, file))
        progress(size)

    def _put(self, sha256: str, size: int, offset: int, file: BinaryIO | None) -> int:
        data = os.pread(file.fileno(), self._chunk, offset) if file else b""
        started = time.monotonic()
        chunk = self._chunk
        self._chunk = max(_MIN_CHUNK, chunk // 4)  # in case this one takes too long
        response = self._http.put(
            f"{self._url}/api/v1/uploads/{sha256}",
            params={"size": size, "offset": offset},
            content=data,
            headers={"Content-Type": "application/octet-stream"},
        )
        self._raise_errors(response)
        took = time.monotonic() - started
        self._chunk = next_chunk(chunk, took) if len(data) == chunk else chunk
        return int(response.json()["received"])

    def has(self, path: str) -> bool:
        """Return False if the server's repository lacks a file."""
        response = self._retry(lambda: self._http.head(f"{self._url}/repository/{path}"))
        return response.status_code != httpx.codes.NOT_FOUND

    def read(self, path: str) -> bytes | None:
        """Return a small file of the server's repository, or None if it does not exist."""

        def get() -> bytes | None:
            response = self._http.get(
                f"{self._url}/repository/{path}", headers={"Cache-Control": "no-cache"}
            )
            if response.status_code == httpx.codes.NOT_FOUND:
                return None
            self._raise_errors(response)
            return response.content

        return self._retry(get)

    def download(self, path: str, file: Path, size: int, sha256: str, progress: OnBytes) -> None:
        """Save a file of the server's repository as ``file``, and verify it."""
        partial = file.with_name(f"{file.name}.part")
        partial.parent.mkdir(parents=True, exist_ok=True)
        partial.touch()
        while partial.stat().st_size < size:
            self._retry(lambda: self._append(path, partial, size, progress))
        if atomic.digest(partial).sha256 != sha256:
            partial.unlink()
            raise UserError(
                f"{path} on the server does not match its signed sha256",
                hint="Repeat the command. If it fails again, the server's copy is damaged.",
                kind=ErrorKind.UNREACHABLE,
            )
        partial.replace(file)

    def _append(self, path: str, partial: Path, size: int, progress: OnBytes) -> None:
        start = partial.stat().st_size
        headers = {"Range": f"bytes={start}-{min(start + 16 * MAX_CHUNK, size) - 1}"}
        with self._http.stream(
            "GET", f"{self._url}/repository/{path}", headers=headers
        ) as response:
            if not response.is_success:
                response.read()
                self._raise_errors(response)
            # A proxy may ignore the range.
            is_range = response.status_code == httpx.codes.PARTIAL_CONTENT
            with partial.open("ab" if is_range else "wb") as file:
                for data in response.iter_bytes():
                    file.write(data)
                    progress(file.tell())
                    if file.tell() > size:
                        break
        if partial.stat().st_size <= start:
            raise httpx.ReadError("the response has no new data")

    def _raise_errors(self, response: httpx.Response) -> None:
        if response.status_code in _GATEWAY_ERRORS:
            raise httpx.ReadError(f"HTTP status {response.status_code}")
        self._check(response)

    def _retry[T](self, attempt: Callable[[], T]) -> T:
        timeouts = 0
        for pause in PAUSES:
            time.sleep(pause)
            try:
                return attempt()
            except httpx.TransportError as error:
                reason = str(error) or type(error).__name__
                timeouts += isinstance(error, httpx.ReadTimeout | httpx.WriteTimeout)
            if timeouts == _MAX_TIMEOUTS:
                break
        raise UserError(
            f"lost the connection to {self._url}: {reason}",
            hint="Repeat the command. It continues where it stopped.",
            kind=ErrorKind.UNREACHABLE,
        )
