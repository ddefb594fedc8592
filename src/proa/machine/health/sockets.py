"""List the listening sockets of all processes: the program ``/usr/lib/proa/sockets``.

It needs all rights of root. Each run is also a sample, which shows over time which ports come and
go. ``proa-update.service`` takes one with each update check.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

PROGRAM = "/usr/lib/proa/sockets"
_HISTORY = "run/proa/sockets.json"
_STARTUP_SECONDS = 600
"""A port that opens later than this after the start of its service is opened on demand."""
_LISTENING = {"tcp": "0A", "udp": "07"}
_LOOPBACK = re.compile(r"(0{16}FFFF0000)?.{6}7F|0{24}01000000")
CONTAINER = re.compile(r"/(?:docker|libpod)-(?:payload-|conmon-)?([0-9a-f]{64})")


class Listener(NamedTuple):
    """A port such as ``80/tcp``, and the control group of a process that listens on it."""

    port: str
    group: str
    on_host: bool
    steady: bool


class Process(NamedTuple):
    """A process. ``started`` is in seconds since the kernel started."""

    parent: int
    started: float
    group: str
    network: str
    sockets: frozenset[str]


class History(NamedTuple):
    """What is known about a control group: its ports with their steadiness, and its last age."""

    ports: Mapping[str, bool]
    age: float


def main() -> int:
    """Print the listeners as JSON. With ``--quiet``, only take a sample."""
    result = listeners(Path("/"))
    if sys.argv[1:] != ["--quiet"]:
        print(json.dumps(result))
    return 0


def listeners(root: Path) -> list[Listener]:
    """Return the listening ports, and remember them."""
    proc = root / "proc"
    processes = dict(_processes(proc))
    ports = dict[str, str]()
    first_dynamic = int((proc / "sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    networks = set()
    for pid, process in processes.items():
        if process.sockets and process.network not in networks:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                ports |= _ports(proc / str(pid) / "net", first_dynamic)
                networks.add(process.network)
    groups: dict[str, dict[int, Process]] = {}
    for pid, process in sorted(processes.items(), key=lambda item: (item[1].started, item[0])):
        groups.setdefault(process.group, {})[pid] = process
    saved = _load(root / _HISTORY)
    histories = {}
    result = set()
    now = float((proc / "uptime").read_text().split()[0])
    for group, members in groups.items():
        began = next(iter(members.values())).started
        key = f"{group} {began}"
        opened = dict[str, bool]()
        held = [(ports[s], pid) for pid, p in members.items() for s in p.sockets & ports.keys()]
        for port, pid in held:
            opened[port] = opened.get(port, False) or is_from_startup(pid, members)
        history = histories[key] = sampled(saved.get(key), opened, now - began)
        for port, pid in held:
            on_host = members[pid].network == processes[1].network
            result.add(Listener(port, group, on_host, history.ports[port]))
    _save(root / _HISTORY, histories)
    return sorted(result)


def sampled(earlier: History | None, opened: Mapping[str, bool], age: float) -> History:
    """Add a sample. ``opened`` has the ports, and whether their processes are from the startup."""
    earlier_ports = earlier.ports if earlier else {}
    is_late = earlier is not None and earlier.age > _STARTUP_SECONDS
    # Later, a port that is not known is not steady anyway.
    closed = {} if is_late else dict.fromkeys(earlier_ports, False)
    ports = {port: earlier_ports.get(port, early and not is_late) for port, early in opened.items()}
    return History({**closed, **ports}, age)


def is_from_startup(pid: int, members: Mapping[int, Process]) -> bool:
    """Return whether a service has started a process soon after its own start."""
    first = next(iter(members))
    if members[pid].started - members[first].started > _STARTUP_SECONDS:
        return False
    while members[pid].parent in members:
        pid = members[pid].parent
    # Any other process without a parent in a container comes from `docker exec`.
    return pid == first or not CONTAINER.search(members[pid].group)


def _processes(proc: Path) -> Iterator[tuple[int, Process]]:
    ticks = os.sysconf("SC_CLK_TCK")
    for directory in proc.glob("[0-9]*"):
        # It has ended, is a thread of the kernel, or is protected by a security module.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            fields = (directory / "stat").read_bytes().rpartition(b")")[2].split()
            group = (directory / "cgroup").read_text("utf-8", "replace").rpartition("::")[2].strip()
            network = str((directory / "ns/net").readlink())
            sockets = _sockets(directory / "fd")
            started = int(fields[19]) / ticks
            yield int(directory.name), Process(int(fields[1]), started, group, network, sockets)


def _sockets(descriptors: Path) -> frozenset[str]:
    inodes = set()
    for entry in os.scandir(descriptors):
        with contextlib.suppress(FileNotFoundError):
            if (target := os.readlink(entry.path)).startswith("socket:["):  # noqa: PTH115 (speed)
                inodes.add(target[8:-1])
    return frozenset(inodes)


def _ports(tables: Path, first_dynamic: int) -> dict[str, str]:
    """Return the listening ports of a network namespace by the inodes of their sockets."""
    ports = {}
    for name in ("tcp", "tcp6", "udp", "udp6"):
        if name.endswith("6") and not (tables / name).exists():
            continue
        with (tables / name).open() as table:
            for row in map(str.split, table):
                if row[3] == _LISTENING[name[:3]] and (port := _port(row, name[:3], first_dynamic)):
                    ports[row[9]] = port
    return ports


def _port(row: Sequence[str], protocol: str, first_dynamic: int) -> str:
    """Return the port in a row of a table, or "" if the kernel has probably chosen it."""
    address, _, digits = row[1].partition(":")
    number = int(digits, 16)
    is_private = protocol == "udp" or _LOOPBACK.fullmatch(address)
    return "" if number >= first_dynamic and is_private else f"{number}/{protocol}"


def _load(path: Path) -> dict[str, History]:
    if not path.exists():
        return {}
    return {key: History(*values) for key, values in json.loads(path.read_text()).items()}


def _save(path: Path, histories: Mapping[str, History]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_suffix(f".{os.getpid()}")
    new.write_text(json.dumps(histories))
    new.replace(path)
