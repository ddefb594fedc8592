"""What somebody without a login can make a running server keep in memory and on disk."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import resource
import secrets
import select
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from proa.factory.signing import keys, repository
from proa.machine.reboot.gates import Reboot
from proa.machine.reboot.lock import FleetLock
from proa.machine.system import FetchError
from proa.machine.system.machine import System
from proa.machine.update import signing
from proa.server import context, run
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.updates import machines, quota, reboots
from proa.server.web import budget, log_filter
from proa.wire import omaha, report
from proa.wire.omaha import Event, Request
from support import nodes, server
from support.fleet import START, app
from support.releases import make_release

MIB = 1 << 20


def head(path: str, size: int, more: str = "") -> bytes:
    lines = f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n{more}"
    return f"{lines}Content-Length: {size}\r\n\r\n".encode()


def post(path: str, body: bytes) -> bytes:
    return head(path, len(body)) + body


@contextlib.contextmanager
def senders(url: str, number: int, data: bytes) -> Iterator[list[socket.socket]]:
    """Open connections that send ``data``, and read nothing."""
    address = urlsplit(url)
    with contextlib.ExitStack() as stack:
        clients = []
        for _ in range(number):
            client = stack.enter_context(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.settimeout(30)
            client.connect((address.hostname, address.port))
            with contextlib.suppress(ConnectionError):
                client.sendall(data)
            clients.append(client)
        yield clients


def status_of(client: socket.socket) -> int | None:
    """Return the status of the response, or None if the server has dropped the connection."""
    with contextlib.suppress(ConnectionError):
        return int(client.recv(12)[9:] or 0) or None
    return None


def count_readable(clients: list[socket.socket]) -> int:
    """Return how many clients have a response, or were dropped."""
    poll = select.poll()  # select() fails for descriptors from 1024 up
    for client in clients:
        poll.register(client, select.POLLIN)
    return len(poll.poll(0))


def check(url: str, **changes) -> int:
    body = nodes.body_of("real", **changes)
    return httpx.post(f"{url}/v1/update/", content=body, timeout=120).status_code


@pytest.fixture
def settings(tmp_path: Path, small_repository: Path) -> run.ServerSettings:
    return run.ServerSettings(small_repository, tmp_path / "server.db", port=0)


@pytest.fixture
def url(settings: run.ServerSettings) -> Iterator[str]:
    with server.running(settings) as address:
        yield address


@pytest.mark.parametrize(
    "start",
    [head("/api/v1/machines/pin", MIB), b"PUT" + head(f"/api/v1/uploads/{'0' * 64}", MIB)[4:]],
    ids=["operation", "upload"],
)
def test_the_token_is_checked_before_the_body_has_arrived(url: str, start: bytes) -> None:
    with senders(url, 1, start + b'{"machines":[') as (client,):
        assert status_of(client) == 401


def test_slow_senders_give_way_to_machines_but_operators_do_not(url, settings, monkeypatch) -> None:
    monkeypatch.setattr(budget, "SHARED_BYTES", 100_000)
    with context.opened(settings.database, settings.repository) as fleet:
        token = tokens.create_token(fleet, "alice", Scope.ADMIN).token
    headers = f"Authorization: Bearer {token}\r\nExpect: 100-continue\r\n"
    with senders(url, 1, head("/api/v1/machines/pin", 20_000, headers)) as (operator,):
        assert operator.recv(100).startswith(b"HTTP/1.1 100")
        operator.sendall(b" " * 10_000)
        with senders(url, 20, head("/v1/update/", MIB) + b" " * 20_000) as slow:
            assert check(url) == 200
            assert check(url, events=(Event(3, 0, log="x" * 32_000),)) == 200
            assert count_readable(slow) >= 20 - 3
        operator.sendall(b'{"machines":[]}'.rjust(10_000))
        assert status_of(operator) == 200


def test_the_budget_is_free_again_after_every_kind_of_request(settings, monkeypatch) -> None:
    budgets = set()
    sizes = []
    reserve = budget.Budget.reserve

    def record(shared, sender, size, **options):
        budgets.add(shared)
        sizes.append(size)
        return reserve(shared, sender, size, **options)

    monkeypatch.setattr(budget.Budget, "reserve", record)
    large = b" " * 50_000
    requests = (
        post("/v1/update/", nodes.body_of("m1") + large),
        post("/v1/update/", large),
        post("/v1/pre-reboot", large),
        post("/api/v1/machines/pin", large) * 2,
        head("/v1/update/", MIB) + large,
        head("/healthz", 0, "a: b\r\n" * 5000),
        large,
    )
    with server.running(settings) as url:
        for data in requests:
            with senders(url, 3, data):
                assert check(url) == 200
        assert max(sizes) > 50_000
    (shared,) = budgets
    assert vars(shared) == vars(budget.Budget())


def test_strangers_cause_a_limited_number_of_short_log_lines(url, monkeypatch, caplog) -> None:
    monkeypatch.setattr(log_filter, "LINES_PER_HOUR", 3)
    caplog.set_level(logging.INFO)
    with senders(url, 10, b"not HTTP\r\n\r\n") as clients:
        assert set(map(status_of, clients)) == {400}
    check(url, events=(Event(3, 0, reason="x" * 500),) * 10)
    for name in ("uvicorn.error", "proa.server.untrusted"):
        lines = [record for record in caplog.records if record.name == name]
        hours = {record.created // 3600 for record in lines}
        assert 3 <= len(lines) <= 3 * len(hours)
        assert max(len(record.getMessage()) for record in lines) < 500


def test_a_machine_signs_its_lock_requests(url, settings, tmp_path) -> None:
    system = System(root=tmp_path / "machine")
    system.path("/etc").mkdir(parents=True)
    system.path("/etc/machine-id").write_text("m1")
    lock = FleetLock(url, "alpha", "m1", system)
    update = Reboot("1.0.0", "1.1.0", 0)
    body = nodes.body_of("m1", signs_lock=True)
    signature = signing.header(system, body, enrol=False, seen="500")
    httpx.post(f"{url}/v1/update/", content=body, headers={report.HEADER: signature})
    with context.opened(settings.database, settings.repository) as fleet:
        machines.approve_all(fleet)
        for path in ("/run/proa/report.number", "/var/lib/proa/update/report.number"):
            system.path(path).unlink()  # so that the server has to correct the number
        stranger = replace(lock, system=None)
        assert "lacks the machine's signature" in asyncio.run(stranger.take(update, "")).reason
        assert asyncio.run(lock.take(update, "")) is None
        with pytest.raises(FetchError, match="lacks the machine's signature"):
            asyncio.run(stranger.release(""))
        asyncio.run(lock.release(""))
        assert reboots.list_reboots(fleet) == []


def peak_megabytes(node: nodes.Node) -> int:
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 // 10**6


@pytest.mark.slow
def test_floods_stay_within_a_memory_limit(tmp_path: Path) -> None:
    """With -s, this prints the figures of docs/reference/guards.md."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    keys.init(tmp_path / "keys", START)
    release = make_release(tmp_path / "release", size=8 * MIB)
    repository.publish(release, tmp_path / "repository", tmp_path / "keys", START)
    (image,) = (tmp_path / "repository").glob("targets/*/*.usr.erofs")
    download = f"GET /repository/targets/1.0.0/{image.name} HTTP/1.1\r\nHost: x\r\n\r\n"
    lists = b'{"machines":[' + b"[]," * 80_000 + b"[]]}"
    apps = b"<request>" + b'<app appid="a"/>' * 4000 + b"</request>"
    heavy = omaha.dump_request(Request((app(events=(Event(3, 0, log="x" * 15_000),) * 64),)))
    floods = {
        "JSON of 1 MiB without a token": (400, post("/api/v1/machines/pin", lists.ljust(MIB))),
        "unfinished checks of 1 MiB": (400, head("/v1/update/", MIB) + b" " * (MIB - 1)),
        "complete checks of 1 MiB": (100, post("/v1/update/", heavy)),
        "checks with 4,000 apps": (100, post("/v1/update/", apps)),
        "cluster reports of 240 kB": (200, post("/join/x/state", lists)),
        "requests with 10,000 headers": (400, head("/v1/update/", 9, "a: b\r\n" * 10_000)),
        "unread pages": (20, b"GET /login HTTP/1.1\r\nHost: x\r\n\r\n" * 500),
        "logins": (100, post("/login", b"name=a&password=".ljust(16_000, b"x"))),
        "unfinished checks of 60 kB": (4000, head("/v1/update/", MIB) + b" " * 60_000),
        "unfinished checks of 7 kB": (5000, head("/v1/update/", MIB) + b" " * 7000),
        "unread downloads": (3000, download.encode()),
    }
    limit = ("prlimit", f"--data={500 * 10**6}", f"--stack={2 * MIB}")
    with nodes.running(tmp_path / "server.db", tmp_path / "repository", wrapper=limit) as node:
        assert check(node.url) == 200
        print(f"\nat the start: {peak_megabytes(node)} MB")
        for name, (number, data) in floods.items():
            with senders(node.url, number, data):
                assert check(node.url) == 200, name
                time.sleep(2)
            print(f"after {number} {name}: {peak_megabytes(node)} MB")
        assert node.check("real", events=(Event(3, 0, log="x" * 32_000),)).status_code == 200
        assert peak_megabytes(node) < 400
        assert "MemoryError" not in node.log
        assert "Traceback" not in node.log


@pytest.mark.slow
def test_invented_machines_fill_little_of_the_disk(tmp_path: Path, small_repository: Path) -> None:
    """With -s, this prints the figures of docs/reference/guards.md."""
    fields = ("machine_alias", "oem", "aleph_version", "boot_id", "next_version", "waits_for")

    def invented():
        text = secrets.token_hex(256)
        event = Event(3, 0, 44, text, text, text, log="x" * 8000, compared="x" * 8000)
        events = (replace(event, log=None, compared=None),) * 7 + (event,)
        return app(text[:128], events=events, disk_problem=text, **dict.fromkeys(fields, text))

    def send(_: int) -> int:
        return node.send(
            omaha.dump_request(Request(tuple(invented() for _ in range(8))))
        ).status_code

    with nodes.running(tmp_path / "server.db", small_repository) as node:
        with ThreadPoolExecutor(4) as pool:
            assert set(pool.map(send, range(quota.MAX_MACHINES // 8 + 200))) == {200}
        assert node.ok("GET", "/machines")["total"] == quota.MAX_MACHINES
        sizes = {path.name: path.stat().st_size for path in tmp_path.glob("server.db*")}
        print(f"\n{sizes}, log: {len(node.log)}")
        assert sizes["server.db"] < 60 * 10**6
        assert len(node.log) < 2 * log_filter.LINES_PER_HOUR * 500
