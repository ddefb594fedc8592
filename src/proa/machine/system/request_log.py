"""Read the proxy's log of requests, which has only applications, durations and statuses.

The log is in memory, and outlives a reload or a replacement of the proxy. Caddy begins a new file
after each megabyte. Its metrics would cost less, but any visitor could add series to them.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from proa.machine.system import disk, figure_log
from proa.machine.system.machine import System

UNANSWERED = (0, 499)
"""The statuses of a request whose visitor has given up."""

_LINE = re.compile(rb'\.app\.([a-z0-9_-]+)","duration":([0-9.e-]+),"status":(\d+)')
_CURRENT = "requests.log"
_LONGEST = 4 << 20


class Reading(NamedTuple):
    """What has been added to the log."""

    texts: list[bytes]
    offsets: dict[str, int]
    """Where the next reading begins in each file."""
    finished: dict[str, Path]
    """The full files to which nothing has been added."""


def read(system: System, offsets: Mapping[str, int]) -> Reading:
    """Return the lines after the offsets in the files."""
    reading = Reading([], {}, {})
    for path, descriptor, status in _open_files(system):
        key = str(status.st_ino)
        if key in reading.offsets:
            continue
        if offsets.get(key) == status.st_size and path.name != _CURRENT:
            reading.finished[key] = path
        start = offsets.get(key, 0) if offsets.get(key, 0) <= status.st_size else 0
        text = os.pread(descriptor, min(status.st_size - start, _LONGEST), start)
        reading.texts.append(text[: text.rfind(b"\n") + 1])
        reading.offsets[key] = start + len(reading.texts[-1])
    return reading


def _open_files(system: System) -> Iterator[tuple[Path, int, os.stat_result]]:
    """Yield the files twice, so that none is missed while Caddy renames it."""
    for _ in range(2):
        for path in disk.listing(system.path(figure_log.REQUESTS), "*.log"):
            try:
                descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            except OSError:
                continue
            try:
                if stat.S_ISREG((status := os.fstat(descriptor)).st_mode):
                    yield path, descriptor, status
            finally:
                os.close(descriptor)


def parse(texts: Iterable[bytes]) -> Iterator[tuple[str, float, int]]:
    """Yield the application, the seconds and the status of each request."""
    for text in texts:
        for name, duration, status in _LINE.findall(text):
            try:
                seconds = float(duration)
            except ValueError:
                continue
            yield name.decode(), seconds, int(status)
