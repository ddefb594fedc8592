"""Let simulated machines reboot in turn, in the tree that ``benchmarks/reboots.py`` has made."""

from __future__ import annotations

import asyncio
import json
import random
import resource
import subprocess
import sys
import time
from collections.abc import Coroutine
from typing import Any

sys.path[:0] = ["/", "/src"]
# ruff: noqa: E402
from benchmarks.cluster_guest import URLS, start_cluster, stop

from proa.machine.cluster.access import Access
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.reboot import turns
from proa.machine.reboot.gates import Reboot
from proa.machine.reboot.lock import EtcdLock

SIZES = (100, 1000)
LIMITS = (1, 10)
REBOOT_SECONDS = 0.02
LOCKSMITH_KEY = "/locksmith"
# A hundredth of locksmith's.
FIRST_PAUSE = 0.05
LONGEST_PAUSE = 3.0


def main() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, (16384, 16384))
    results = []
    for size in SIZES:
        for limit in LIMITS:
            for lock in (proa, locksmith):
                members = start_cluster()
                figures = asyncio.run(measure(lock, size, limit))
                stop(members)
                results.append({"lock": lock.__name__, "size": size, "limit": limit, **figures})
    print(json.dumps(results))


class Counting(Etcd):
    """Counts the transactions of all clients, and those that had no effect."""

    transactions = failures = 0

    async def _change(self, *arguments: Any) -> bool:
        done = await super()._change(*arguments)
        Counting.transactions += 1
        Counting.failures += not done
        return done


async def measure(lock: Any, size: int, limit: int) -> dict[str, float]:
    """Let machines reboot once, and return the seconds that this took in all."""
    Counting.transactions = Counting.failures = 0
    setup = Etcd(URLS)
    await setup.put(f"{turns.scope('web')}max", str(limit))
    document = {"semaphore": limit, "max": limit, "holders": []}
    await setup.put(LOCKSMITH_KEY, json.dumps(document))
    setup.close()
    down = Down(limit)
    started = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number in range(size):
            tasks.create_task(start(lock(f"web-{number}", down)))
    seconds = time.monotonic() - started
    return {
        "seconds": seconds,
        "transactions": Counting.transactions,
        "failures": Counting.failures,
    }


async def start(machine: Coroutine[Any, Any, None]) -> None:
    """Machines do not stage an update at the same moment."""
    await asyncio.sleep(random.uniform(0, LONGEST_PAUSE))  # noqa: S311
    await machine


class Down:
    """The machines that are down. There must never be too many."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._count = 0

    async def reboot(self) -> None:
        self._count += 1
        if self._count > self._limit:
            raise RuntimeError(f"{self._count} machines are down, not {self._limit}")
        await asyncio.sleep(REBOOT_SECONDS)
        self._count -= 1


async def proa(name: str, down: Down) -> None:
    etcd = Counting(URLS)
    lock = EtcdLock(etcd, Access(name, URLS), "web")
    while (wait := await until(lambda: lock.take(Reboot("1", "2", 0), name))) is not None:
        await lock.wait(wait.seconds)
    await down.reboot()
    await until(lambda: lock.release(name))
    etcd.close()


async def until(work: Any) -> Any:
    """Repeat work until etcd carries it out."""
    while True:
        try:
            return await work()
        except EtcdError:
            await asyncio.sleep(0.1)


async def locksmith(name: str, down: Down) -> None:
    etcd = Counting(URLS)
    await retry(lambda: change(etcd, name, lock=True))
    await down.reboot()
    await retry(lambda: change(etcd, name, lock=False))
    etcd.close()


async def retry(work: Any) -> None:
    """Try again after longer and longer pauses, as locksmith does."""
    pause = FIRST_PAUSE
    while True:
        try:
            if await work():
                return
        except EtcdError:
            pass
        await asyncio.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE)


async def change(etcd: Etcd, name: str, *, lock: bool) -> bool:
    """Change the one document that all machines share, unless another one has just done that."""
    entry = await etcd.get(LOCKSMITH_KEY)
    if entry is None:
        raise RuntimeError("the semaphore is missing")
    document = entry.document
    if lock == (name in document["holders"]):
        return True
    if lock and document["semaphore"] <= 0:
        return False
    document["semaphore"] += -1 if lock else 1
    (document["holders"].append if lock else document["holders"].remove)(name)
    return await etcd.replace(LOCKSMITH_KEY, json.dumps(document), entry.changed)


if __name__ == "__main__":
    main()
