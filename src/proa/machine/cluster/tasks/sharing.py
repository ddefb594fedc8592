"""On members: encrypt the configurations of groups again when a machine has joined."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection

from proa.machine.cluster import encryption, group, members
from proa.machine.cluster.encryption import Reader
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.cluster.node import Node
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System

_IDLE_SECONDS = 60.0


async def run(node: Node) -> None:
    """Check all versions after each change of the machines."""
    while True:
        if not node.is_member:
            await asyncio.sleep(5)
            continue
        try:
            readers, revision = await encryption.readers(node.etcd)
            await share(node.system, node.etcd, [reader for reader in readers.values() if reader])
        except EtcdError:
            await asyncio.sleep(1)
        else:
            await node.etcd.wait(members.KNOWN, revision, _IDLE_SECONDS)


async def share(system: System, etcd: Etcd, readers: Collection[Reader]) -> None:
    """Let all readers read what this machine can, beginning with the newest versions."""
    entries, _ = await etcd.entries(group.GROUPS)
    for key, entry in sorted(entries.items(), key=lambda item: -item[1].created):
        if key.split("/")[-2] != "encrypted" or not encryption.is_readable(system, entry.value):
            continue
        if not encryption.is_for(entry.value, *readers):
            with contextlib.suppress(MachineError):  # a local user has written it
                text = await asyncio.to_thread(encryption.decrypt, system, entry.value)
                stored = await asyncio.to_thread(encryption.encrypt, system, text, readers)
                await etcd.replace(key, stored, entry.changed)
