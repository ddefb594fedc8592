"""Which ports listen, and which of them must listen again."""

import os
import socket
from pathlib import Path

import pytest

from proa.machine.health import sockets
from proa.machine.health.sockets import Process


def steady(*samples):
    """Return the steady ports after samples, each with an age and its open ports."""
    history = None
    for age, ports in samples:
        history = sockets.sampled(history, dict.fromkeys(ports, True), age)
    return [port for port, is_steady in history.ports.items() if is_steady]


def test_a_port_that_opens_during_the_start_and_stays_open_is_steady():
    assert steady((5, ""), (300, "a"), (900, "a"), (9000, "a")) == ["a"]


@pytest.mark.parametrize("closed_at", [20, 2000])
def test_a_port_that_has_been_closed_comes_and_goes(closed_at):
    assert steady((5, "ab"), (closed_at, "a"), (3000, "ab")) == ["a"]


def test_a_port_that_opens_late_is_opened_on_demand():
    assert steady((700, "a"), (1000, "ab")) == ["a"]


@pytest.mark.parametrize(
    ("group", "parent", "started", "expected"),
    [
        (f"/system.slice/docker-{'a' * 64}.scope", 10, 100, True),
        (f"/system.slice/docker-{'a' * 64}.scope", 9, 100, False),  # docker exec
        ("/system.slice/shop.service", 1, 100, True),  # a daemon
        ("/system.slice/shop.service", 10, 4000, False),
    ],
)
def test_only_the_processes_of_the_start_count(group, parent, started, expected):
    members = {10: Process(9, 0, group, "", frozenset())}
    members[11] = Process(parent, started, group, "", frozenset())
    assert sockets.is_from_startup(11, members) is expected


def test_real_sockets_are_found_except_those_of_clients(tmp_path):
    (tmp_path / "proc").mkdir()
    for name, target in (("1", str(os.getpid())), ("sys", "sys"), ("uptime", "uptime")):
        (tmp_path / "proc" / name).symlink_to(Path("/proc", target))
    with (
        socket.create_server(("0.0.0.0", 0)) as server,  # noqa: S104 (it accepts nothing)
        socket.create_server(("127.0.0.1", 0)) as private,
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        client.bind(("127.0.0.1", 0))
        ports = [f"{bound.getsockname()[1]}/tcp" for bound in (server, private)]
        listening = {listener.port for listener in sockets.listeners(tmp_path)}
        assert ports[0] in listening
        assert not {ports[1], f"{client.getsockname()[1]}/udp"} & listening
