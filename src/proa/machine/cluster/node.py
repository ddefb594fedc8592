"""What every task of the agent gets: this machine, its place in the cluster, and etcd."""

from __future__ import annotations

import functools
import os
import socket
import ssl
from dataclasses import dataclass

from proa.machine.cluster import joining, members
from proa.machine.cluster.etcd import Etcd
from proa.machine.cluster.joining import Settings
from proa.machine.system import etcd_settings
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.join import Answer


@dataclass(frozen=True)
class Node:
    """A machine that has joined as ``name``. Whatever can change is read from its disk."""

    system: System
    settings: Settings
    name: str
    etcd: Etcd

    @property
    def joined(self) -> Answer:
        """The addresses of this machine and of the members."""
        answer = joining.joined(self.system)
        if answer is None:
            message = f"the files in {joining.DIRECTORY} are missing: restart proa-cluster.service"
            raise MachineError(Code.UNEXPECTED, message)
        return answer

    @property
    def is_member(self) -> bool:
        return etcd_settings.is_member(self.system)

    @property
    def own_url(self) -> str:
        """The URL of this machine's etcd, if it is a member."""
        return etcd_settings.client_url(self.joined.address)


class Client(Etcd):
    """A client that always uses the members and the certificate that were saved last."""

    def __init__(self, system: System, answer: Answer) -> None:
        super().__init__(members.client_urls(answer), joining.tls(system))
        self._system = system
        self._answer = answer

    def refresh(self) -> None:
        answer = joining.joined(self._system)
        if answer is not None and answer != self._answer:
            self.use(members.client_urls(answer))
            self.context = joining.tls(self._system)
            self._answer = answer


def tls(node: Node, protocol: str) -> ssl.SSLContext:
    """Return a context with the current certificate."""
    return _tls(node, protocol, node.joined.certificate)


@functools.lru_cache(maxsize=2)
def _tls(node: Node, protocol: str, _certificate: str) -> ssl.SSLContext:
    return joining.tls(node.system, protocol)


@functools.lru_cache(maxsize=1)  # skips a text that repeats the last one
def report(text: str) -> None:
    """Print a status, and show it in `systemctl status` and `proactl cluster status`."""
    print(text, flush=True)
    if path := os.environ.get("NOTIFY_SOCKET"):
        address = f"\0{path[1:]}" if path.startswith("@") else path
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify:
            notify.sendto(f"STATUS={text}".encode(), address)
