"""Requests of the updater: limited in speed, and resumed after an interruption.

Whether the bytes are the right ones is checked elsewhere, by hash, against signed metadata.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from proa.machine.system import FetchError
from proa.machine.system.connection import CUT_SHORT
from proa.machine.system.disk import CHUNK
from proa.machine.system.http import Response, request, shown

_FILE = "file://"
_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,18})-([0-9]{1,18})/([0-9]{1,18})")


@dataclass(frozen=True)
class Timeouts:
    """Timeouts, retries and the rate limit of a download. The defaults are update_engine's.

    A download has stalled if it brings fewer than ``slow_bytes`` bytes per second for ``slow_for``
    seconds. ``retries`` limits the consecutive tries that bring less than that. ``rate`` is the
    highest speed in bytes per second, or 0 for no limit.
    """

    connect: float = 30
    slow_bytes: int = 10
    slow_for: float = 90
    retries: int = 5
    pause: float = 1
    longest_pause: float = 30
    rate: int = 0


TIMEOUTS = Timeouts()


class WrongSize(FetchError):
    """The file on the server is not as long as the signed one."""


def post(url: str, body: bytes, headers: dict[str, str], limit: int, timeouts: Timeouts) -> bytes:
    """POST ``body`` and return the answer of at most ``limit`` bytes, or raise FetchError."""
    with request("POST", url, headers, body, idle=timeouts.connect) as response:
        return b"".join(_paced(response, timeouts, limit))


def get(url: str, limit: int, timeouts: Timeouts) -> Iterator[bytes]:
    """Yield a small file of at most ``limit`` bytes, or raise FetchError."""
    if url.startswith(_FILE):
        yield from _read_file(url, 0, limit)
        return
    with request("GET", url, idle=timeouts.connect) as response:
        yield from _paced(response, timeouts, limit)


def download(
    url: str,
    start: int,
    size: int,
    timeouts: Timeouts,
    pause: Callable[[float], None] = time.sleep,
    *,
    end: int | None = None,
) -> Iterator[bytes]:
    """Yield the bytes of a file from ``start`` to ``end`` (or to its end), resuming as needed.

    ``size`` is the length of the whole file. Raises :class:`FetchError` after too many tries in a
    row without progress, and :class:`WrongSize` if the file has another length.
    """
    end = size if end is None else end
    empty_tries = 0
    while start < end:
        received = 0
        try:
            for chunk in _range(url, start, end, size, timeouts):
                start += len(chunk)
                received += len(chunk)
                if received >= timeouts.slow_bytes * timeouts.slow_for:
                    empty_tries = 0
                yield chunk
            if start >= end:
                return
            failure = FetchError(CUT_SHORT, place=shown(url))
        except FetchError as error:
            if not error.temporary:
                raise
            failure = error
        empty_tries += 1
        if empty_tries > timeouts.retries:
            raise failure
        pause(min(timeouts.pause * 2 ** (empty_tries - 1), timeouts.longest_pause))


def _range(url: str, start: int, end: int, size: int, timeouts: Timeouts) -> Iterator[bytes]:
    """Yield what one request brings of the bytes from ``start`` to ``end``."""
    if url.startswith(_FILE):
        yield from _read_file(url, start, end, size)
        return
    headers = {}
    if start or end < size:
        headers["Range"] = f"bytes={start}-{end - 1 if end < size else ''}"
    with request("GET", url, headers, idle=timeouts.connect) as response:
        place = response.place
        skip = 0
        if response.status == 206:
            match = _CONTENT_RANGE.fullmatch(response.headers.get("content-range", ""))
            if match is None or int(match[1]) != start:
                raise FetchError("the server sent the wrong range", place=place)
            total: int | None = int(match[3])
        else:
            # A server without support for ranges sends the whole file: skip what is known.
            skip = start
            length = response.headers.get("content-length", "")
            total = int(length) if length.isascii() and length.isdigit() else None
        if total is not None and total != size:
            message = f"the file has {total} bytes instead of the signed {size}"
            raise WrongSize(message, place=place, temporary=False)
        for chunk in _paced(response, timeouts):
            data = chunk[skip:]
            skip -= len(chunk) - len(data)
            if end == size and len(data) > size - start:
                message = f"the file is longer than the signed {size} bytes"
                raise WrongSize(message, place=place, temporary=False)
            # A server without support for ranges continues after the end of ours.
            data = data[: end - start]
            start += len(data)
            if data:
                yield data
            if start == end < size:
                return


def _read_file(url: str, start: int, end: int, size: int | None = None) -> Iterator[bytes]:
    """Yield a part of a local file. A missing one has the status 404, unless its disk is gone."""
    path = Path(unquote(url.removeprefix(_FILE)))
    try:
        if size not in (None, actual := path.stat().st_size):
            message = f"the file has {actual} bytes instead of the signed {size}"
            raise WrongSize(message, place=shown(url), temporary=False)
        if not path.is_file():  # a pipe or a device may never end
            raise FetchError("it is not a regular file", place=shown(url), temporary=False)
        with path.open("rb") as file:
            file.seek(start)
            while chunk := file.read(min(CHUNK, end - file.tell())):
                yield chunk
    except OSError as error:
        is_missing = isinstance(error, FileNotFoundError)
        status = 404 if is_missing and path.parent.is_dir() else None
        reason = "is the disk mounted?" if is_missing and not status else str(error.strerror)
        raise FetchError(reason, place=shown(url), status=status, temporary=False) from None


def _paced(response: Response, timeouts: Timeouts, limit: float = math.inf) -> Iterator[bytes]:
    """Yield a body no faster than the rate limit, or raise FetchError if it is too slow."""
    since = time.monotonic()
    received = 0
    # Unread data fills the socket's buffer, and TCP then slows the server down.
    most = min(CHUNK, max(1024, timeouts.rate // 10)) if timeouts.rate else CHUNK
    for chunk in response.chunks(limit, most):
        yield chunk
        received += len(chunk)
        if timeouts.rate:
            time.sleep(max(0.0, received / timeouts.rate - (time.monotonic() - since)))
        now = time.monotonic()
        if now - since > timeouts.slow_for:
            if received < timeouts.slow_bytes * (now - since):
                message = f"stalled: {received} bytes in {now - since:.0f} s"
                raise FetchError(message, place=response.place)
            since = now
            received = 0
