"""Look at a container that is not ready: its sockets, its use of the CPU, and its output."""

from __future__ import annotations

import re
import socket
import ssl
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from ipaddress import IPv6Address, ip_address

from proa.machine.apps import containers, diagnosis
from proa.machine.apps.containers import Container
from proa.machine.apps.data import gate
from proa.machine.apps.diagnosis import Cause, Contact, Endpoint, Observation
from proa.machine.apps.readiness import Expectation, Problem
from proa.machine.apps.store import App, Route
from proa.machine.system import memory
from proa.machine.system.machine import System

_INTERVAL = 2
_MEMORY_SECONDS = 30
"""A program that gives up on a connection usually tries again within this time."""
_BUSY_SHARE = 0.05
_SYN_SENT, _LISTEN = "02", "0A"
_MORE_MEMORY = "check its mem_limit, and what `sudo proactl containers` shows for the others"
_DOCKERS_RESOLVER = "127.0.0.11"


@dataclass
class Examination:
    """Follows one container. Most are ready before the first look."""

    app: App
    _looked: float | None = None
    _cpu_seconds: float = 0
    _unanswered: tuple[float, tuple[Endpoint, ...]] = (0, ())
    """When connections without a reply were last seen, and where they went."""
    _seen: Observation = field(default_factory=Observation)
    _silence: Cause | None = None
    _idle_since: float = 0

    def explain(self, container: Container, problem: Problem, expected: Expectation) -> Problem:
        """Add the cause to a problem, and make it final if waiting is pointless."""
        system = self.app.system
        if problem.is_final and memory.has_killed(system, container.id):
            return Problem(f"{problem.sentence}: it {memory.KILLED}", True, _MORE_MEMORY)
        if self._looked is None:
            self._looked = system.monotonic()
            self._cpu_seconds = _cpu_seconds(system, container.pid)
            if problem.is_final and problem.silent:
                system.sleep(_INTERVAL)
        if (now := system.monotonic()) >= self._looked + _INTERVAL:
            seen = self._observe(container, now, now - self._looked, problem.silent)
            silence = problem.silent and diagnosis.of_silence(seen, *problem.silent, expected.grace)
            if silence != self._silence or seen.is_busy:
                self._idle_since = now
            self._looked, self._seen, self._silence = now, seen, silence
        if problem.silent:
            cause = self._silence
        elif container.status == "running" and container.health in ("starting", "unhealthy"):
            cause = diagnosis.of_health(self._seen)
        else:
            cause = diagnosis.of_connections(self._seen)
        return diagnosis.explained(problem, cause, self._looked - self._idle_since, expected)

    def _observe(
        self, container: Container, now: float, seconds: float, target: tuple[Route, str] | None
    ) -> Observation:
        system = self.app.system
        listeners, unanswered = sockets(system, container.pid)
        if _is_on_host_network(system, container.pid):  # the other sockets may be anyone's
            listeners = [entry for entry in listeners if target and entry.port == target[0].port]
        elif unanswered:
            self._unanswered = (now, tuple(unanswered))
        has_printed = self._seen.has_printed or bool(containers.last_lines(self.app, container))
        before, self._cpu_seconds = self._cpu_seconds, _cpu_seconds(system, container.pid)
        return Observation(
            listeners=listeners,
            unanswered=self._unanswered[1] if now - self._unanswered[0] < _MEMORY_SECONDS else (),
            contact=contact(*target) if target else Contact.REFUSED,
            is_busy=self._cpu_seconds - before > _BUSY_SHARE * seconds,
            has_printed=has_printed,
        )


def contact(route: Route, address: str) -> Contact:
    """Connect to a service, and try a TLS handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with socket.socket() as connection:
        connection.settimeout(_INTERVAL)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, gate.OWN_MARK)
        try:
            connection.connect((address, route.port))
        except OSError as error:
            is_dropped = isinstance(error, TimeoutError | PermissionError)
            return Contact.DROPPED if is_dropped else Contact.REFUSED
        try:
            context.wrap_socket(connection, server_hostname=route.domain).close()
        except OSError as error:  # only a server with TLS sends an alert
            is_alert = isinstance(error, ssl.SSLError) and "ALERT" in str(error.reason)
            return Contact.TLS if is_alert else Contact.ACCEPTED
    return Contact.TLS


def accepts(address: str, port: int) -> bool:
    """Return whether a service accepts a connection."""
    with socket.socket() as connection:
        connection.settimeout(_INTERVAL)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, gate.OWN_MARK)
        return connection.connect_ex((address, port)) == 0


def sockets(system: System, pid: int) -> tuple[list[Endpoint], list[Endpoint]]:
    """Return where a process's network listens, and which connections have had to be repeated."""
    listeners, unanswered = [], []
    for _, local, remote, state, _, _, repeats, *_ in _rows(system, pid):
        if state == _LISTEN and _endpoint(local).address != _DOCKERS_RESOLVER:
            listeners.append(_endpoint(local))
        elif state == _SYN_SENT and int(repeats, 16):
            unanswered.append(_endpoint(remote))
    return sorted(set(listeners)), unanswered


def _rows(system: System, pid: int) -> Iterator[list[str]]:
    for table in ("tcp", "tcp6"):
        yield from map(str.split, system.text(f"/proc/{pid}/net/{table}").splitlines()[1:])


def _endpoint(text: str) -> Endpoint:
    """The kernel prints an address as words of 32 bits in the machine's byte order."""
    digits, _, port = text.partition(":")
    words = (struct.pack("=I", int(word, 16)) for word in re.findall(".{8}", digits))
    address = ip_address(b"".join(words))
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return Endpoint(str(mapped or address), int(port, 16))


def _is_on_host_network(system: System, pid: int) -> bool:
    try:
        return system.path(f"/proc/{pid}/ns/net").samefile(system.path("/proc/self/ns/net"))
    except OSError:  # it has ended
        return False


def _cpu_seconds(system: System, pid: int) -> float:
    group = system.text(f"/proc/{pid}/cgroup").partition("0::")[2]
    usage = re.search(r"usage_usec (\d+)", system.text(f"/sys/fs/cgroup{group}/cpu.stat"))
    return int(usage[1]) / 1e6 if group and usage else 0
