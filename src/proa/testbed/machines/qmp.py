"""Control QEMU through its QMP socket.

The protocol is JSON, one object per line: see docs/interop/qmp-spec.rst in QEMU's source. Events
are ignored.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


class QmpError(Exception):
    """QEMU rejected a command, or closed the connection before the result."""


@contextmanager
def unix_socket(path: Path, timeout: float | None = None) -> Iterator[socket.socket]:
    """Connect to the Unix socket ``path``.

    The kernel limits such paths to 107 bytes. A path through a descriptor of the directory is
    always short enough.
    """
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(timeout)
            connection.connect(f"/proc/self/fd/{directory}/{path.name}")
            yield connection
    finally:
        os.close(directory)


def execute(path: Path, command: str, /, timeout: float = 60.0, **arguments: Any) -> Any:
    """Run a QMP command on the socket ``path`` and return its result.

    Raises :class:`QmpError` if the command fails, and :class:`OSError` if QEMU cannot be reached.
    """
    with unix_socket(path, timeout) as connection, connection.makefile("rw") as stream:
        stream.readline()  # the greeting
        _request(stream, {"execute": "qmp_capabilities"})
        return _request(stream, {"execute": command, "arguments": arguments})


def monitor(path: Path, command: str, timeout: float = 300.0) -> str:
    """Run a command of QEMU's human monitor and return its output, which includes errors."""
    result: str = execute(path, "human-monitor-command", timeout, **{"command-line": command})
    return result.strip()


def _request(stream: Any, request: dict[str, Any]) -> Any:
    stream.write(json.dumps(request) + "\n")
    stream.flush()
    for line in stream:
        answer = json.loads(line)
        if "return" in answer:
            return answer["return"]
        if "error" in answer:
            raise QmpError(f"{request['execute']}: {answer['error'].get('desc', answer['error'])}")
    raise QmpError(f"{request['execute']}: QEMU closed the connection")
