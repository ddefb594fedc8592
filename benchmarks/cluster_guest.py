"""Measure clients of etcd, in the tree that ``benchmarks/cluster.py`` has made."""

from __future__ import annotations

import asyncio
import json
import os
import resource
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Mapping
from pathlib import Path

CLIENTS = ("proa", "etcd3gw", "etcdctl")
FAULTS = ("killed", "silent", "cut off")
FIGURES = {"put": "requests/s", "get": "requests/s", "memory": "MB", **dict.fromkeys(FAULTS, "s")}

SECONDS = 8.0
FAULT_AFTER = 3.0
FAULT_SECONDS = 25.0
MACHINES = 100
CHANGES = 10
PORTS = (2379, 3379, 4379)
URLS = [f"http://127.0.0.1:{port}" for port in PORTS]
USERS = (1001, 1002, 1003)


def main() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    results = {client: measure(client) for client in CLIENTS}
    members = start_cluster()
    results["reach"] = asyncio.run(reach())
    stop(members)
    print(json.dumps(results))


def measure(client: str) -> dict[str, float | None]:
    """Return the figures of a client."""
    members = start_cluster()
    results = run_client(client, members, None)
    stop(members)
    for fault in FAULTS:
        members = start_cluster()
        results[fault] = run_client(client, members, fault)["gap"]
        stop(members)
    del results["gap"]
    return results


# --- The cluster --------------------------------------------------------------------------------


def start_cluster() -> list[subprocess.Popen[bytes]]:
    """Start three members, each with its own user, and wait for a leader."""
    directory = Path("/run/etcd")
    subprocess.run(["rm", "-rf", directory], check=True)
    peers = [f"http://127.0.0.1:{port + 1}" for port in PORTS]
    members = []
    for number, user in enumerate(USERS):
        data = directory / str(number)
        data.mkdir(parents=True)
        os.chown(data, user, user)
        options = {
            "name": f"m{number}",
            "data-dir": data / "data",
            "listen-peer-urls": peers[number],
            "initial-advertise-peer-urls": peers[number],
            "listen-client-urls": URLS[number],
            "advertise-client-urls": URLS[number],
            "initial-cluster": ",".join(f"m{index}={url}" for index, url in enumerate(peers)),
            "log-level": "fatal",
        }
        command = ["etcd", *(f"--{name}={value}" for name, value in options.items())]
        members.append(subprocess.Popen(command, user=user, stderr=subprocess.DEVNULL))
    while leader() is None:
        time.sleep(0.1)
    return members


def leader() -> int | None:
    """Return the number of the leading member."""
    for number, url in enumerate(URLS):
        try:
            answer = urllib.request.urlopen(f"{url}/v3/maintenance/status", b"{}", 1)  # noqa: S310
            status = json.load(answer)
        except OSError:
            continue
        if status.get("leader", "0") == status["header"]["member_id"]:
            return number
    return None


def stop(members: list[subprocess.Popen[bytes]]) -> None:
    for member in members:
        member.kill()
        member.wait()
    subprocess.run(["nft", "flush", "ruleset"], check=True)


def cut_off(number: int) -> None:
    """Drop everything that a member sends to the other members."""
    ports = ", ".join(str(port + 1) for port in PORTS)
    rules = f"""table inet cut {{ chain output {{
        type filter hook output priority 0;
        meta skuid {USERS[number]} tcp dport {{ {ports} }} drop
        meta skuid {USERS[number]} tcp sport {{ {ports} }} drop
    }}
    }}"""
    subprocess.run(["nft", "-f", "-"], input=rules.encode(), check=True)


# --- The clients --------------------------------------------------------------------------------


def run_client(
    client: str, members: list[subprocess.Popen[bytes]], fault: str | None
) -> dict[str, float | None]:
    """Run a client that uses the leader first, and let the leader fail."""
    number = leader() or 0
    urls = [URLS[number], *(url for url in URLS if url != URLS[number])]
    command = [sys.executable, __file__, client, "put" if fault else "all", *urls]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        if fault:
            time.sleep(FAULT_AFTER)
            if fault == "killed":
                members[number].kill()
            elif fault == "silent":
                members[number].send_signal(signal.SIGSTOP)
            else:
                cut_off(number)
        output, _ = process.communicate()
    figures: dict[str, float | None] = json.loads(output)
    return figures


async def reach() -> dict[str, float | None]:
    """Return how long a change takes to reach machines that follow it, in milliseconds."""
    sys.path.insert(0, "/src")
    from proa.machine.cluster.etcd import Etcd

    times: list[float] = []

    async def follow() -> None:
        async for state in Etcd(URLS).follow("/group/"):
            if "/group/version" in state:
                times.append(time.time() - float(state["/group/version"].value))

    async with asyncio.TaskGroup() as tasks:
        machines = [tasks.create_task(follow()) for _ in range(MACHINES)]
        await asyncio.sleep(5)
        for _ in range(CHANGES):
            await Etcd(URLS).put("/group/version", repr(time.time()))
            await asyncio.sleep(1)
        for machine in machines:
            machine.cancel()
    if len(times) != MACHINES * CHANGES:
        raise RuntimeError("some machines have not seen all changes")
    ordered = sorted(1000 * seconds for seconds in times)
    return {"median": ordered[len(ordered) // 2], "p99": ordered[len(ordered) * 99 // 100]}


Operation = Callable[[str], object]


def proa(urls: list[str]) -> tuple[Operation, Operation]:
    sys.path.insert(0, "/src")
    from proa.machine.cluster.etcd import Etcd

    runner = asyncio.Runner()
    etcd = Etcd(urls)
    return (
        lambda value: runner.run(etcd.put("key", value)),
        lambda _: runner.run(etcd.get("key")),
    )


def etcd3gw(urls: list[str]) -> tuple[Operation, Operation]:
    from urllib.parse import urlsplit

    import etcd3gw  # type: ignore[import-not-found]

    parts = urlsplit(urls[0])  # it knows only one member
    etcd = etcd3gw.client(host=parts.hostname, port=parts.port, timeout=8, api_path="/v3/")
    return lambda value: etcd.put("key", value), lambda _: etcd.get("key")


def etcdctl(urls: list[str]) -> tuple[Operation, Operation]:
    def run(*arguments: str) -> None:
        command = ["etcdctl", f"--endpoints={','.join(urls)}", *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    return lambda value: run("put", "key", value), lambda _: run("get", "key")


def be_client(name: str, action: str, urls: list[str]) -> None:
    """Send requests and print the figures."""
    make: Mapping[str, Callable[[list[str]], tuple[Operation, Operation]]]
    make = {"proa": proa, "etcd3gw": etcd3gw, "etcdctl": etcdctl}
    put, get = make[name](urls)
    figures: dict[str, float | None]
    if action == "all":
        figures = {"put": rate(put), "get": rate(get), "gap": None}
        who = resource.RUSAGE_CHILDREN if name == "etcdctl" else resource.RUSAGE_SELF
        figures["memory"] = resource.getrusage(who).ru_maxrss / 1000
    else:
        figures = {"gap": longest_gap(put)}
    print(json.dumps(figures))
    sys.stdout.flush()
    os._exit(0)


def rate(operation: Operation) -> float:
    """Return how many requests per second succeed, one after another."""
    operation("first")
    started = time.monotonic()
    count = 0
    while time.monotonic() < started + SECONDS:
        operation(str(count))
        count += 1
    return count / (time.monotonic() - started)


def longest_gap(put: Operation) -> float | None:
    """Return the longest time between two stored values, or None if the last gap did not end."""
    end = time.monotonic() + FAULT_AFTER + FAULT_SECONDS
    stored = time.monotonic()
    longest = 0.0
    while time.monotonic() < end:
        try:
            put("value")
        except Exception:
            time.sleep(0.01)
            continue
        longest = max(longest, time.monotonic() - stored)
        stored = time.monotonic()
    return longest if time.monotonic() - stored < 2 else None


if __name__ == "__main__":
    if len(sys.argv) > 1:
        be_client(sys.argv[1], sys.argv[2], sys.argv[3:])
    else:
        main()
