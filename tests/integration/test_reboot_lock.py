"""Machines take turns to reboot, with a real cluster of etcd whose members fail."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from proa.machine.cluster.access import Access
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.commands import locksmithctl
from proa.machine.reboot import service, turns
from proa.machine.reboot.gates import Reboot
from proa.machine.reboot.lock import EtcdLock
from proa.machine.system.machine import System
from proa.machine.update.settings import Config
from support import etcd as real

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

UPDATE = Reboot("1.0.0", "1.1.0", 0)
LIMIT = 2


@pytest.fixture(scope="module")
def cluster(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[real.Etcd]:
    """Return a single member. It never loses an election, which would fail a request."""
    with real.running(release, tmp_path_factory.mktemp("etcd"), size=1) as cluster:
        yield cluster


@pytest.fixture
def three_members(release: Path, tmp_path: Path) -> Iterator[real.Etcd]:
    with real.running(release, tmp_path) as cluster:
        yield cluster


@contextlib.contextmanager
def lock_of(urls: list[str], name: str, group: str) -> Iterator[EtcdLock]:
    with contextlib.closing(Etcd(urls)) as etcd:
        yield EtcdLock(etcd, Access(name, urls), group)


class Machines:
    """Machines that reboot again and again. ``most`` is how many were down at the same time."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls
        self._down = self.most = self.reboots = self.crashes = 0

    async def run(self, name: str) -> None:
        for number in itertools.count():
            ticket = f"{name} {number}"
            while not await self._program(name, ticket, self._take):
                self.crashes += 1
            self._down += 1
            self.most = max(self.most, self._down)
            await asyncio.sleep(random.uniform(0, 0.1))
            self._down -= 1
            self.reboots += 1
            while not await self._program(name, ticket, self._release):
                self.crashes += 1

    async def _program(
        self, name: str, ticket: str, work: Callable[[EtcdLock, str], Awaitable[None]]
    ) -> bool:
        """Do the work, but kill the program after some time. Returns whether it has finished."""
        try:
            async with asyncio.timeout(random.uniform(0.3, 8)):
                with lock_of(random.sample(self._urls, 3), name, "chaos") as lock:
                    await work(lock, ticket)
        except TimeoutError:
            return False
        return True

    async def _take(self, lock: EtcdLock, ticket: str) -> None:
        while True:
            try:
                if (wait := await lock.take(UPDATE, ticket)) is None:
                    return
                await lock.wait(min(wait.seconds, 1))
            except EtcdError:
                await asyncio.sleep(0.05)

    async def _release(self, lock: EtcdLock, ticket: str) -> None:
        while True:
            try:
                await lock.release(ticket)
                return
            except EtcdError:
                await asyncio.sleep(0.05)


def test_never_more_machines_are_down_while_members_fail(three_members: real.Etcd) -> None:
    cluster = three_members
    machines = Machines(cluster.urls)

    async def disturb() -> None:
        """Go on for a number of faults and reboots, however long a busy host needs for them."""
        faults, end = 0, time.monotonic() + 600
        while faults < 7 or machines.reboots <= 20:
            assert time.monotonic() < end, f"only {machines.reboots} reboots"
            faults += 1
            number = random.randrange(3)
            member = cluster.members[number]
            if random.random() < 0.5:
                member.send_signal(signal.SIGSTOP)
                await asyncio.sleep(1.5)
                member.send_signal(signal.SIGCONT)
            else:
                member.kill()
                member.wait()
                await asyncio.sleep(0.5)
                cluster.members[number] = cluster.start(number)
            await asyncio.sleep(1.5)

    async def main() -> None:
        with contextlib.closing(Etcd(cluster.urls)) as etcd:
            await etcd.put(f"{turns.scope('chaos')}max", str(LIMIT))
        tasks = [asyncio.create_task(machines.run(f"web-{number}")) for number in range(10)]
        await disturb()
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError), result

    asyncio.run(main())
    assert machines.most <= LIMIT


@contextlib.asynccontextmanager
async def holding(url: str, word: bytes) -> AsyncIterator[tuple[str, asyncio.Event]]:
    """Forward connections to ``url``, but hold a request with ``word`` back until the block ends.

    Yields the new URL and an event that the request has come. The end waits for etcd's answer.
    """
    come, release, answered = asyncio.Event(), asyncio.Event(), asyncio.Event()
    host, _, port = url.removeprefix("http://").partition(":")

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, requests = await asyncio.open_connection(host, int(port))
        with contextlib.closing(requests), contextlib.closing(writer):
            copying = asyncio.create_task(_copy(answers, writer))
            while data := await reader.read(1 << 16):
                if word in data:
                    copying.cancel()
                    come.set()
                    await release.wait()
                    requests.write(data)
                    assert (await answers.readline()).startswith(b"HTTP/1.1 200")
                    answered.set()
                    return
                requests.write(data)
            copying.cancel()

    server = await asyncio.start_server(forward, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", come
        release.set()
        await asyncio.wait_for(answered.wait(), 60)
    finally:
        server.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)


@pytest.mark.parametrize("compares", [True, False])
def test_a_delayed_release_does_not_end_the_next_permission(
    cluster: real.Etcd, monkeypatch: pytest.MonkeyPatch, compares: bool
) -> None:
    """The machine's program dies after its request was sent. Without comparing, the test fails."""
    if not compares:
        delete = Etcd.delete
        monkeypatch.setattr(Etcd, "delete", lambda self, key, _: delete(self, key))
    group = f"compares-{compares}"

    async def run(contexts: contextlib.ExitStack) -> None:
        web, other = (
            contexts.enter_context(lock_of(cluster.urls, f"{group}-{name}", group)) for name in "ab"
        )
        assert await web.take(UPDATE, "first") is None
        word = b"requestDeleteRange" if compares else b"/v3/kv/deleterange"
        async with holding(cluster.urls[0], word) as (url, come):
            slow = contexts.enter_context(lock_of([url], f"{group}-a", group))
            giving = asyncio.create_task(slow.release("first"))
            await come.wait()
            giving.cancel()
            await web.release("first")
            assert await web.take(UPDATE, "second") is None
            assert await other.take(UPDATE, "other") is not None
        assert (await other.take(UPDATE, "other") is None) == (not compares)

    async def main() -> None:
        with contextlib.ExitStack() as contexts:
            await run(contexts)

    asyncio.run(main())


# --- locksmithctl -------------------------------------------------------------------------------


@pytest.fixture
def locksmith(
    cluster: real.Etcd, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> Callable[..., tuple[int, str]]:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/machine-id").write_text("0123456789abcdef0123456789abcdef\n")

    def run(*arguments: str) -> tuple[int, str]:
        options = ["-endpoint", ",".join(cluster.urls), "--group=old"]
        try:
            code = locksmithctl.main([*options, *arguments], System(tmp_path))
        except SystemExit as stopped:
            code = int(stopped.code or 0)
        output = capsys.readouterr()
        return code, output.out + output.err

    return run


def test_machines_with_coreos_etcd2_take_turns(cluster: real.Etcd, tmp_path: Path) -> None:
    def lock(name: str, connections: contextlib.ExitStack) -> EtcdLock:
        drop_in = tmp_path / name / "run/systemd/system/etcd.service.d/20-cloudinit.conf"
        drop_in.parent.mkdir(parents=True)
        urls = ",".join(cluster.urls)
        drop_in.write_text(
            f"Environment=ETCD_NAME=m0\nEnvironment=ETCD_ADVERTISE_CLIENT_URLS={urls}\n"
        )
        (tmp_path / name / "etc").mkdir()
        (tmp_path / name / "etc/machine-id").write_text(f"{name}\n")
        connected = service.connect(System(tmp_path / name), Config(group="etcd2"), "etcd-lock")
        assert isinstance(connected, EtcdLock)
        connections.callback(connected._etcd.close)
        return connected

    async def reboot_both() -> None:
        with contextlib.ExitStack() as connections:
            one, two = lock("one", connections), lock("two", connections)
            assert await one.take(UPDATE, "first") is None
            wait = await two.take(UPDATE, "second")
            assert wait is not None
            assert wait.reason == "one is rebooting"
            await one.release("first")
            assert await two.take(UPDATE, "second") is None
            await two.release("second")

    asyncio.run(reboot_both())


def test_locksmithctl_answers_as_on_coreos(locksmith: Callable[..., tuple[int, str]]) -> None:
    assert locksmith("status") == (0, "Available: 1\nMax: 1\n")
    assert locksmith("lock", "aaa") == (0, "")
    assert locksmith("lock") == (1, "Error locking: semaphore is at 0\n")
    assert locksmith("set-max", "2") == (0, "Old-Max: 1\nMax: 2\n")
    assert locksmith("lock", "aaa") == (1, "Error locking: holder exists\n")
    assert locksmith("lock") == (0, "")
    machine_id = "0123456789abcdef0123456789abcdef"
    assert locksmith("status") == (
        0,
        f"Available: 0\nMax: 2\n\nMACHINE ID\naaa\n{machine_id}\n",
    )
    assert locksmith("unlock") == (0, "")
    assert locksmith("set-max", "0") == (0, "Old-Max: 2\nMax: 0\n")
    assert locksmith("status") == (0, "Available: -1\nMax: 0\n\nMACHINE ID\naaa\n")
    assert locksmith("unlock", "zzz") == (1, "Error unlocking: holder does not exist\n")
    assert locksmith("set-max", "x") == (1, "Invalid maximum value: x\n")
    code, output = locksmith("bogus")
    assert (code, output.splitlines()[0]) == (2, 'locksmithctl: unknown subcommand: "bogus"')


def test_locksmithctl_and_proa_use_the_same_lock(
    cluster: real.Etcd, locksmith: Callable[..., tuple[int, str]]
) -> None:
    async def take() -> str:
        with lock_of(cluster.urls, "web", "old") as lock:
            wait = await lock.take(UPDATE, "ticket")
        return wait.reason if wait else ""

    locksmith("unlock", "aaa")
    locksmith("set-max", "1")
    locksmith("lock", "bbb")
    assert asyncio.run(take()) == "bbb is rebooting"
    locksmith("unlock", "bbb")
    assert asyncio.run(take()) == ""
    assert locksmith("lock", "ccc") == (1, "Error locking: semaphore is at 0\n")
