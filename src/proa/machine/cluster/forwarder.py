"""Forward the local port 2379 to a member, so that `curl` and `etcdctl` work on every machine."""

from __future__ import annotations

import asyncio
import contextlib

from proa.machine.cluster.etcd import EtcdError
from proa.machine.cluster.node import Node, tls


class Forwarder:
    """Listens while this machine runs no etcd."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        """Listen, unless local programs need a certificate. This can be repeated."""
        if self._server is None and not self._node.settings.certificates_only:
            with contextlib.suppress(OSError):  # etcd is still stopping
                self._server = await asyncio.start_server(self._forward, "127.0.0.1", 2379)

    def close(self) -> None:
        """Free the port."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            first = await reader.read(1 << 16)
            protocol = "h2" if first.startswith(b"PRI ") else "http/1.1"  # etcdctl uses HTTP/2
            answers, requests = await self._node.etcd.connect(tls(self._node, protocol))
        except (EtcdError, OSError):
            writer.close()
            return
        requests.write(first)
        copies = {
            asyncio.create_task(_copy(reader, requests)),
            asyncio.create_task(_copy(answers, writer)),
        }
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for copy in copies:
                copy.cancel()
            requests.close()
            writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
