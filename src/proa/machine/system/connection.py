"""Connections on which every wait is limited, with or without TLS, and why they fail."""

from __future__ import annotations

import contextlib
import errno
import http.client
import io
import math
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any

from proa.machine.system import FetchError, tls
from proa.wire.text import printable

CUT_SHORT = "the connection was closed before the answer was complete"
PROXY_HINT = "check the proxy and no_proxy in /etc/proa/proxy.conf, or in the environment"
_NO_NETWORK = frozenset({errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL})
# OpenSSL's X509_V_ERR_ codes.
_WRONG_TIME = (9, 10)
_UNKNOWN_AUTHORITY = (2, 18, 19, 20, 21)


class Connection(io.RawIOBase):
    """A TCP connection. No wait takes longer than ``idle`` seconds, or lasts beyond ``end``.

    ``sendall`` and ``makefile`` let ``http.client`` use it as a socket.
    """

    def __init__(self, sock: socket.socket, idle: float, end: float) -> None:
        self._socket = sock
        self._idle = idle
        self._end = end
        self._inner: ssl.SSLObject | None = None

    def start_tls(self, host: str) -> None:
        """Verify the server and encrypt what follows."""
        context = tls.client_context()
        name = host.partition("%")[0].rstrip(".")
        if not isinstance(self._socket, ssl.SSLSocket):
            self._socket = context.wrap_socket(self._limited(), server_hostname=name)
            return
        # A tunnel through an https proxy. A socket can have only one layer of TLS.
        self._received, self._unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._inner = context.wrap_bio(self._received, self._unsent, server_hostname=name)
        self._in_tunnel(self._inner.do_handshake)

    def sendall(self, data: bytes) -> None:
        if self._inner:
            self._in_tunnel(self._inner.write, data)
        else:
            self._limited().sendall(data)

    def readinto(self, buffer: Any) -> int:
        if not self._inner:
            return self._limited().recv_into(buffer)
        try:
            data = self._in_tunnel(self._inner.read, len(buffer))
        except ssl.SSLEOFError:  # many servers close without notice
            return 0
        buffer[: len(data)] = data
        return len(data)

    def readable(self) -> bool:
        return True

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def close(self) -> None:
        self._socket.close()
        super().close()

    def _limited(self) -> socket.socket:
        self._socket.settimeout(_wait(self._idle, self._end))
        return self._socket

    def _in_tunnel[T](self, operation: Callable[..., T], *arguments: object) -> T:
        """Complete an operation of the inner TLS layer, moving its bytes through the socket."""
        while True:
            try:
                return operation(*arguments)
            except ssl.SSLWantReadError:
                pass
            finally:
                if self._unsent.pending and not self._received.eof:
                    self._limited().sendall(self._unsent.read())
            if data := self._limited().recv(64 * 1024):
                self._received.write(data)
            else:
                self._received.write_eof()


def connect(host: str, port: int, idle: float, end: float, within: float = 0) -> Connection:
    """Open a connection ``within`` these seconds, or else ``idle``. Raises OSError.

    The addresses of a host share this time, so that a silent one leaves some for the others.
    """
    # In a URL, the zone of an address follows "%25" (RFC 6874).
    addresses = socket.getaddrinfo(host.replace("%25", "%"), port, 0, socket.SOCK_STREAM)
    until = time.monotonic() + _wait(within or idle, end)
    errors: list[OSError] = []
    for number, (family, kind, protocol, _, address) in enumerate(addresses):
        try:
            with contextlib.ExitStack() as on_error:
                sock = on_error.enter_context(socket.socket(family, kind, protocol))
                sock.settimeout(_wait(math.inf, until) / (len(addresses) - number))
                sock.connect(address)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                on_error.pop_all()
            return Connection(sock, idle, end)
        except OSError as error:
            errors.append(error)
    # A missing route for IPv6 must not hide why IPv4 has failed.
    raise min(errors, key=lambda error: error.errno in _NO_NETWORK)


def _wait(idle: float, end: float) -> float:
    """Return how many seconds the next wait may take, or raise TimeoutError."""
    remaining = end - time.monotonic()
    if remaining <= 0:
        raise TimeoutError
    return min(idle, remaining)


def failure(error: Exception, place: str, proxy: str = "") -> FetchError:
    """Describe what went wrong with the server or its ``proxy``, without repeating what it sent."""
    offline = isinstance(error, OSError) and error.errno in _NO_NETWORK
    temporary = isinstance(error, OSError | http.client.HTTPException)
    hint = PROXY_HINT if proxy else ""
    if isinstance(error, TimeoutError):
        message = "timed out"
    elif isinstance(error, socket.gaierror):
        message = "cannot resolve the host name"
        offline = error.errno == socket.EAI_AGAIN  # no name server answered
    elif isinstance(error, ssl.SSLCertVerificationError):
        message = f"certificate verify failed: {error.verify_message.rstrip('.')}"
        if error.verify_code in _WRONG_TIME:
            message += time.strftime(" (this machine's date is %Y-%m-%d)", time.gmtime())
            hint = "check `timedatectl` and the dates of the certificate"
        elif error.verify_code in _UNKNOWN_AUTHORITY:
            hint = "add its certificate authority to ca_certs.trusted in the cloud-config"
    elif isinstance(error, ssl.SSLError) and getattr(error, "reason", None):
        message = error.reason.replace("_", " ").lower()
        if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
            message += " (the port may expect http:// instead of https://)"
    elif isinstance(error, OSError) and error.strerror:
        message = error.strerror
    elif isinstance(error, http.client.IncompleteRead | http.client.RemoteDisconnected):
        message = CUT_SHORT
    elif isinstance(error, http.client.InvalidURL) or not temporary:
        message = "invalid URL"
        temporary = False
    else:
        message = f"invalid answer ({type(error).__name__})"
    message = printable(f"the proxy {proxy}: {message}" if proxy else message)
    return FetchError(message, place=place, temporary=temporary, offline=offline, hint=hint)
