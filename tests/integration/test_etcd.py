"""The client for etcd survives the loss of members, with a real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from proa.machine.cluster import etcd, members, storage
from proa.machine.cluster.etcd import Etcd, EtcdError, Unavailable
from support import etcd as real

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def cluster(release: Path, tmp_path: Path) -> Iterator[real.Etcd]:
    with real.running(release, tmp_path) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def alone(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[real.Etcd]:
    """Return a single member. It never loses an election, which would fail a request."""
    with real.running(release, tmp_path_factory.mktemp("etcd"), size=1) as cluster:
        yield cluster


def run(cluster: real.Etcd, work: Callable[[Etcd], Awaitable[None]]) -> None:
    async def main() -> None:
        client = Etcd(cluster.urls)
        try:
            await work(client)
        finally:
            client.close()

    asyncio.run(main())


def in_use(cluster: real.Etcd, client: Etcd) -> int:
    """Return the number of the member that the client uses."""
    return cluster.urls.index(client.urls[0])


def test_keys_can_be_set_compared_and_deleted(alone: real.Etcd) -> None:
    async def work(client: Etcd) -> None:
        await client.put("/a/name", "häagen")
        entry = await client.get("/a/name")
        assert entry is not None and entry.value == "häagen"
        assert not await client.replace("/a/name", "new", changed=0)
        assert await client.replace("/a/name", "new", entry.changed)
        await client.delete("/a/name")
        assert await client.get("/a/name") is None
        with pytest.raises(EtcdError, match="key is not provided"):
            await client.call("/v3/kv/range", {"key": ""})

    run(alone, work)


def test_a_key_disappears_with_its_lease(alone: real.Etcd) -> None:
    async def work(client: Etcd) -> None:
        lease = await client.lease(600)
        await client.put("/lease/here", "1", lease)
        assert await client.renew(lease)
        granted = await client.call("/v3/lease/timetolive", {"ID": str(lease)})
        assert granted["grantedTTL"] == "600"
        async with contextlib.aclosing(client.follow("/lease/")) as states:
            assert list(await anext(states)) == ["/lease/here"]
            await client.call("/v3/lease/revoke", {"ID": str(lease)})
            assert await anext(states) == {}
        assert not await client.renew(lease)

    run(alone, work)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "silent"])
def test_nothing_acknowledged_is_lost_with_a_member(
    cluster: real.Etcd, fault: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Count up while the member that the client uses fails, and follow the changes."""
    monkeypatch.setattr(etcd, "SILENT_SECONDS", 5.0)
    seen: list[int] = []

    async def follow() -> None:
        watcher = Etcd(cluster.urls)
        try:
            async for state in watcher.follow("/count"):
                seen.extend(int(entry.value) for entry in state.values())
        finally:
            watcher.close()

    async def work(client: Etcd) -> None:
        await client.put("/count", "0")
        following = asyncio.create_task(follow())
        for number in range(1, 60):
            if number == 20:
                cluster.members[in_use(cluster, client)].send_signal(fault)
            await client.put("/count", str(number))
            entry = await client.get("/count")
            assert entry is not None and int(entry.value) == number
        end = time.monotonic() + 20
        while not seen or seen[-1] != 59:
            assert time.monotonic() < end, f"the watch has only seen {seen[-3:]}"
            await asyncio.sleep(0.05)
        following.cancel()

    run(cluster, work)
    assert seen == sorted(seen)


def test_without_a_quorum_the_last_known_state_can_be_read(cluster: real.Etcd) -> None:
    async def work(client: Etcd) -> None:
        await client.put("/a", "1")
        await cluster.caught_up()
        for member in cluster.members[1:]:
            member.kill()
            member.wait()
        with pytest.raises(Unavailable):
            await client.call("/v3/kv/put", {"key": "YQ==", "value": "Mg=="}, seconds=3)
        state, _ = await client.entries("/a", leader=False)
        assert state["/a"].value == "1"

    run(cluster, work)


def test_a_full_cluster_stores_data_again(release: Path, tmp_path: Path) -> None:
    """Old revisions of keys fill etcd, which then accepts nothing until it is defragmented."""
    quota = 40 << 20

    async def work(client: Etcd) -> None:
        for number in range(3):
            await client.put(f"{members.MACHINES}m{number}", '{"free_gib": 1}')
        with pytest.raises(EtcdError, match="space"):
            while True:
                await client.put("/a", "x" * 1_000_000)
        await full.caught_up()  # a member that lags is skipped until the leader's next check
        await storage.shrink(client, await members.listed(client), None, quota)
        sizes = [int((await members.status(url, None))["dbSize"]) for url in full.urls]
        assert max(sizes) < quota / 4
        await client.put("/a", "y")

    with real.running(release, tmp_path, quota=quota) as full:
        run(full, work)


def test_a_member_with_a_full_disk_returns(release: Path, tmp_path: Path) -> None:
    disk = tmp_path / "data-0"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=500m", "tmpfs", disk], check=True)

    async def work(client: Etcd) -> None:
        await client.put("/a", "1")
        filler = disk / "filler"
        with contextlib.suppress(OSError), filler.open("wb") as file:
            while True:
                file.write(bytes(1 << 20))
        for number in range(20):
            await client.put("/a", str(number) + "x" * 1_000_000)
        filler.unlink()
        small.members[0].kill()
        small.members[0].wait()
        small.members[0] = small.start(0)
        returned = Etcd(small.urls[:1])
        entry = await returned.get("/a")
        returned.close()
        assert entry is not None and entry.value.startswith("19x")

    try:
        with real.running(release, tmp_path) as small:
            run(small, work)
    finally:
        subprocess.run(["umount", disk], check=True)


def test_a_late_copy_of_a_request_does_no_harm(alone: real.Etcd) -> None:
    """A request that timed out may be carried out later, after its sender has tried again."""

    async def work(client: Etcd) -> None:
        assert await client.replace("/lock", "web-1", changed=0)
        entry = await client.get("/lock")
        assert entry is not None
        assert await client.replace("/lock", "web-2", entry.changed)
        assert not await client.replace("/lock", "web-1", changed=0)
        assert not await client.replace("/lock", "web-2", entry.changed)
        entry = await client.get("/lock")
        assert entry is not None and entry.value == "web-2"

    run(alone, work)
