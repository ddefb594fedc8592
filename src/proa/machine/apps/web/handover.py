"""Decide where new connections go while Caddy passes its ports to a successor.

When Caddy reloads or stops, it drops the connections that it has accepted and that have not sent
their request yet. So this process listens on the same ports for a moment, and lets the kernel queue
all new connections there. When it closes its sockets, the kernel moves the queues to the successor.
"""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
from collections.abc import Iterator, Sequence

from proa.machine.system.machine import System

HANDSHAKE_SECONDS = 1
"""How long an accepted connection may take to send its request."""
_CLOSE_SECONDS = 10
_MOVE_QUEUES = "/proc/sys/net/ipv4/tcp_migrate_req"

# From Linux's asm-generic/socket.h and linux/bpf_common.h.
_SO_ATTACH_REUSEPORT_CBPF = 51
_SO_DETACH_REUSEPORT_BPF = 68
_BPF_RETURN_CONSTANT = 0x06


def prefer_current(system: System, ports: Sequence[int]) -> None:
    """Send all new connections to the Caddy that listens now, until :func:`queued` is called.

    A Caddy that starts listens before it has loaded its certificates, and would fail handshakes.
    """
    with contextlib.suppress(OSError):  # the handover still works, but may drop a connection
        system.path(_MOVE_QUEUES).write_text("1")
        for port in ports:
            with _listen(port) as listener:
                _choose(listener, position=0)


@contextlib.contextmanager
def queued(system: System, ports: Sequence[int]) -> Iterator[None]:
    """Let new connections wait while the ``with`` block makes the old listeners close."""
    with contextlib.ExitStack() as queues:
        with contextlib.suppress(OSError):  # the handover still works, but may drop a connection
            system.path(_MOVE_QUEUES).write_text("1")
            for port in ports:
                queues.enter_context(_queue(port, position=listeners(system, port)))
            system.sleep(HANDSHAKE_SECONDS)
        yield
        deadline = system.monotonic() + _CLOSE_SECONDS
        # Only the queue and the successor remain.
        while any(listeners(system, port) > 2 for port in ports) and system.monotonic() < deadline:
            system.sleep(0.02)


def listeners(system: System, port: int) -> int:
    return len(system.output("ss", "-Hltn", f"sport = :{port}").splitlines())


@contextlib.contextmanager
def _queue(port: int, *, position: int) -> Iterator[None]:
    """Take all new connections to a port that has ``position`` other listeners."""
    with _listen(port) as listener:
        _choose(listener, position=position)
        try:
            yield
        finally:
            listener.setsockopt(socket.SOL_SOCKET, _SO_DETACH_REUSEPORT_BPF, 0)


def _listen(port: int) -> socket.socket:
    # The kernel moves connections only between sockets of one kind, and this is the one of Caddy.
    has_ipv6 = socket.has_dualstack_ipv6()
    return socket.create_server(
        ("", port),
        family=socket.AF_INET6 if has_ipv6 else socket.AF_INET,
        dualstack_ipv6=has_ipv6,
        reuse_port=True,
        backlog=socket.SOMAXCONN,
    )


def _choose(listener: socket.socket, *, position: int) -> None:
    """Tell the kernel which of a port's listeners gets new connections; the oldest is 0.

    The choice belongs to the port, so it still holds after ``listener`` has closed.
    """
    code = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN_CONSTANT, 0, 0, position))
    program = struct.pack("HP", 1, ctypes.addressof(code))
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, program)
