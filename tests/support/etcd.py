"""Run a release's etcd on this host: a real cluster on the loopback interface."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from proa.machine.cluster.etcd import Etcd as Client
from proa.testbed.machines.machine import free_port

# Runs a program of the release with the release's own libraries. The mount ends with the process.
_RUN = r"""
mount -t erofs -o ro,loop "$1" "$2"
lib=$2/lib/x86_64-linux-gnu program=$2/bin/$3; shift 3
exec "$lib/ld-linux-x86-64.so.2" --library-path "$lib" "$program" "$@"
"""


def command(release: Path, directory: Path, program: str, *arguments: str) -> list[str]:
    """Return a command that runs a program of ``release``. ``directory`` is an empty directory."""
    directory.mkdir(parents=True, exist_ok=True)
    private = ["unshare", "--mount", "--propagation=private", "sh", "-ec", _RUN, "run"]
    return [*private, str(release / "usr.erofs"), str(directory), program, *arguments]


@dataclass
class Etcd:
    """A cluster of etcd. ``members`` are its processes, in the order of ``urls``."""

    release: Path
    directory: Path
    urls: list[str]
    peers: list[str]
    members: list[subprocess.Popen[bytes]]
    quota: int
    options: Mapping[str, object]

    def start(self, number: int) -> subprocess.Popen[bytes]:
        """Start a member, also again after it was killed."""
        peers = ",".join(f"m{index}={url}" for index, url in enumerate(self.peers))
        options = {
            "name": f"m{number}",
            "data-dir": str(self.directory / f"data-{number}"),
            "listen-peer-urls": self.peers[number],
            "initial-advertise-peer-urls": self.peers[number],
            "listen-client-urls": self.urls[number],
            "advertise-client-urls": self.urls[number],
            "initial-cluster": peers,
            "log-level": "error",
            # A busy disk would start elections. Killing a member loses nothing without fsync.
            "unsafe-no-fsync": "true",
            "experimental-watch-progress-notify-interval": "1s",
            "quota-backend-bytes": str(self.quota),
            **self.options,
        }
        arguments = [f"--{name}={value}" for name, value in options.items()]
        with (self.directory / f"m{number}.log").open("ab") as log:
            return subprocess.Popen(
                command(self.release, self.directory / "usr", "etcd", *arguments),
                stdout=log,
                stderr=log,
            )

    async def caught_up(self) -> None:
        """Wait until each member has a leader and has applied all acknowledged writes.

        A write is acknowledged before that. A linearizable read waits for it.
        """
        for url in self.urls:
            with contextlib.closing(Client([url])) as client:
                await client.call("/v3/kv/range", {"key": "Lw=="}, seconds=120)


@contextlib.contextmanager
def running(
    release: Path,
    directory: Path,
    size: int = 3,
    quota: int = 2 << 30,
    options: Mapping[str, object] | None = None,
) -> Iterator[Etcd]:
    """Run a cluster of ``size`` members during the ``with`` block."""
    urls, peers = ([f"http://127.0.0.1:{free_port()}" for _ in range(size)] for _ in range(2))
    if options and "cert-file" in options:
        urls = [url.replace("http", "https") for url in urls]
    etcd = Etcd(release, directory, urls, peers, [], quota, options or {})
    try:
        for number in range(size):
            etcd.members.append(etcd.start(number))
        if urls[0].startswith("http:"):
            asyncio.run(etcd.caught_up())
        yield etcd
    finally:
        for member in etcd.members:
            member.kill()
            member.wait()
