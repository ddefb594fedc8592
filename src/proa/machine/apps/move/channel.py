"""The connection between the two machines of a move: messages of JSON, each with optional bytes.

WireGuard proves the source's address. Its containers and users have that address, too, so it also
needs the token that the workstation has given to both machines.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from proa.machine.apps.errors import AppError

Message = Mapping[str, Any]
Check = Callable[[], None]
"""Is called often while a machine waits, and can raise an error to stop."""

_HEADER = struct.Struct("!II")
_BUFFER = 1 << 18
_POLL_SECONDS = 0.2
_MEETING_SECONDS = 120
_TOKEN_SECONDS = 5
_SILENCE_SECONDS = 60


class Disconnected(AppError):
    """The other machine cannot be reached."""


class Channel:
    """A connection to the machine ``peer``. Its methods raise :class:`AppError`."""

    def __init__(self, connection: socket.socket, peer: str, check: Check) -> None:
        self._socket = connection
        self._peer = peer
        self._check = check
        self._unsent = bytearray()
        self._unread = bytearray()
        connection.setblocking(False)

    def tolerate_silence(self, seconds: int) -> None:
        """Let the kernel end the connection when the other machine has not answered for so long."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (
            (socket.TCP_NODELAY, 1),
            (socket.TCP_KEEPIDLE, 2),
            (socket.TCP_KEEPINTVL, 2),
            (socket.TCP_USER_TIMEOUT, 1000 * seconds),
        ):
            self._socket.setsockopt(socket.IPPROTO_TCP, option, value)

    def queue(self, kind: str, data: bytes | memoryview = b"", /, **fields: object) -> None:
        """Send a message, at the latest with the next call of :meth:`send`."""
        text = json.dumps({"kind": kind, **fields}).encode()
        self._unsent += _HEADER.pack(len(text), len(data)) + text
        if len(self._unsent) + len(data) < _BUFFER:
            self._unsent += data
        else:
            self._flush()
            self._write(data)

    def send(self, kind: str, /, **fields: object) -> None:
        self.queue(kind, **fields)
        self._flush()

    def receive(self) -> tuple[Message, bytearray]:
        """Return the next message, or raise the error that the other machine reports."""
        text_size, data_size = _HEADER.unpack(self._read(_HEADER.size))
        message = json.loads(self._read(text_size))
        if message["kind"] == "error":
            reason = f"{self._peer}: {message['reason']}"
            raise AppError(reason, hint=message["hint"], output="\n".join(message["output"]))
        return message, self._read(data_size)

    def expect(self, kind: str) -> Message:
        message, _ = self.receive()
        if message["kind"] != kind:
            hint = "update both machines to the same release"
            raise AppError(f"{self._peer} has sent an unexpected message", hint=hint)
        return message

    def report(self, error: Exception) -> None:
        """Tell the other machine why this one gives up, if it still listens."""
        hint = getattr(error, "hint", None)
        self._check = lambda: None  # a cancellation is worth reporting, too
        with contextlib.suppress(AppError):
            self.send("error", reason=str(error), hint=hint, output=getattr(error, "output", ()))

    def close(self) -> None:
        self._socket.close()

    def _flush(self) -> None:
        unsent, self._unsent = self._unsent, bytearray()
        self._write(unsent)

    def _write(self, data: bytes | bytearray | memoryview) -> None:
        rest = memoryview(data)
        try:
            while rest:
                if select.select([], [self._socket], [], _POLL_SECONDS)[1]:
                    rest = rest[self._socket.send(rest) :]
                elif select.select([self._socket], [], [], 0)[0]:
                    raise BrokenPipeError  # it has stopped reading, and says why
                else:
                    self._check()
        except (OSError, ValueError):  # the second is for a closed socket
            self.receive()
            raise self._lost() from None
        except BaseException:
            self.close()  # nothing must follow half a message
            raise

    def _read(self, size: int) -> bytearray:
        if size >= _BUFFER:
            data = bytearray(size)
            filled = min(len(self._unread), size)
            data[:filled] = self._read_buffered(filled)
            while filled < size:
                filled += self._read_into(memoryview(data)[filled:])
            return data
        while len(self._unread) < size:
            more = bytearray(_BUFFER)
            self._unread += memoryview(more)[: self._read_into(memoryview(more))]
        return self._read_buffered(size)

    def _read_buffered(self, size: int) -> bytearray:
        data = self._unread[:size]
        del self._unread[:size]
        return data

    def _read_into(self, buffer: memoryview) -> int:
        with contextlib.suppress(OSError, ValueError):  # the second is for a closed socket
            while not select.select([self._socket], [], [], _POLL_SECONDS)[0]:
                self._check()
            if count := self._socket.recv_into(buffer):
                return count
        raise self._lost()

    def _lost(self) -> Disconnected:
        return Disconnected(f"the connection to {self._peer} was lost")


def connect(address: tuple[str, int], peer: str, token: str, check: Check) -> Channel:
    """Connect to the destination, as soon as its task listens."""
    for _ in _attempts(peer, check):
        with contextlib.suppress(OSError):
            connection = socket.create_connection(address, _TOKEN_SECONDS)
            connection.sendall(token.encode())
            break
        time.sleep(0.05)
    return _established(connection, peer, check)


def accept(address: tuple[str, int], source: str, peer: str, token: str, check: Check) -> Channel:
    """Listen until the address ``source`` has connected with the token, and no longer."""
    with socket.create_server(address) as server:
        server.settimeout(_POLL_SECONDS)
        for _ in _attempts(peer, check):
            with contextlib.suppress(TimeoutError):
                connection, (client, _) = server.accept()
                if client == source and _has_token(connection, token.encode()):
                    break
                connection.close()
    return _established(connection, peer, check)


def _has_token(connection: socket.socket, token: bytes) -> bool:
    connection.settimeout(_TOKEN_SECONDS)
    try:
        return hmac.compare_digest(connection.recv(len(token)), token)
    except OSError:
        return False


def _attempts(peer: str, check: Check) -> Iterator[None]:
    deadline = time.monotonic() + _MEETING_SECONDS
    while time.monotonic() < deadline:
        check()
        yield
    raise Disconnected(f"{peer} has not joined the move", hint="it may be busy; try again")


def _established(connection: socket.socket, peer: str, check: Check) -> Channel:
    channel = Channel(connection, peer, check)
    channel.tolerate_silence(_SILENCE_SECONDS)
    return channel
