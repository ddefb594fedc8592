"""The part of benchmarks/containers.py that runs on the machine."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

NSPAWN = (
    "systemd-nspawn --quiet --boot --link-journal=try-guest --network-veth -U --settings=no"
    " --machine=plain"
)


def main() -> None:
    kind = sys.argv[1]
    count = int(sys.argv[2])
    print(json.dumps(starts(count) if kind == "starts" else running(count)))


def starts(runs: int) -> dict[str, list[float]]:
    """Start each kind of container in turn, and return the times until it answers."""
    docker = "docker run --rm --name plain --stop-signal=KILL --publish 8082:80 hello"
    kinds = {
        "docker run": (f"{docker} busybox httpd -f -h /www", "docker stop plain", "8082"),
        "declared, docker": (
            "systemctl start container-web",
            "systemctl stop container-web",
            "8081",
        ),
        "systemd-nspawn": (NSPAWN, "machinectl terminate plain", "plain"),
        "declared, nspawn": (
            "systemctl start systemd-nspawn@system",
            "systemctl stop systemd-nspawn@system",
            "system",
        ),
    }
    times: dict[str, list[float]] = {name: [] for name in kinds}
    for _, stop, _ in kinds.values():
        quietly(stop)
    for _ in range(runs):
        for name, (start, stop, place) in kinds.items():
            begun = time.monotonic()
            with subprocess.Popen(
                start.split(), stdout=subprocess.DEVNULL, stdin=subprocess.DEVNULL
            ) as process:
                if place.isdecimal():
                    wait_for_port(int(place))
                else:
                    wait_for_service(place)
                times[name].append(time.monotonic() - begun)
                time.sleep(1)
                quietly(stop)
                process.wait()
            time.sleep(1)  # what one kind leaves behind must not delay the next one
    return times


def quietly(command: str) -> None:
    subprocess.run(command.split(), capture_output=True)


def wait_for_port(port: int) -> None:
    """Wait until a web server answers. Docker's proxy accepts connections earlier."""
    while True:
        try:
            with socket.create_connection(("127.0.0.1", port), 1) as connection:
                connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                if connection.recv(10):
                    return
        except OSError:
            pass
        time.sleep(0.002)


def wait_for_service(machine: str) -> None:
    """Wait until the web server of a machine runs."""
    names = (f"systemd-nspawn@{machine}.service", f"machine-{machine}.scope")
    groups = [Path("/sys/fs/cgroup/machine.slice", name) for name in names]
    while not any(
        group.read_text().strip()
        for top in groups
        for group in top.glob("**/web.service/cgroup.procs")
    ):
        time.sleep(0.002)


def running(count: int) -> tuple[float, int]:
    """Wait until the containers run; return the time since the boot, and their memory."""
    while True:
        shown = subprocess.run(["docker", "ps", "--quiet"], capture_output=True, text=True)
        if len(shown.stdout.split()) >= count:
            break
        time.sleep(0.2)
    show = ["systemctl", "show", "--property=UserspaceTimestampMonotonic", "--value"]
    booted = int(subprocess.run(show, capture_output=True, text=True).stdout) / 1e6
    seconds = time.monotonic() - booted
    time.sleep(10)
    return seconds, sum(memory())


def memory() -> Iterator[int]:
    """Yield the memory of each process that Docker and its containers need."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            name = (process / "comm").read_text().strip()
            if name.startswith(("docker", "containerd", "busybox")):
                lines = (process / "smaps_rollup").read_text().splitlines()
                yield 1024 * int(next(line for line in lines if line.startswith("Pss:")).split()[1])
        except (OSError, StopIteration):
            continue


if __name__ == "__main__":
    main()
