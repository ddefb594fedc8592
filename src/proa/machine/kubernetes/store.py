"""The etcd of the control planes: its members, and Proa's record in it."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from urllib.parse import urlsplit

from proa.machine.cluster import members
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.cluster.members import Member
from proa.machine.kubernetes import model, settings
from proa.machine.system.machine import System
from proa.machine.system.tls import client_context
from proa.wire.apps import known_fields

CLIENT_FILES = tuple(
    f"{model.PKI}/{name}"
    for name in ("etcd/ca.crt", "apiserver-etcd-client.crt", "apiserver-etcd-client.key")
)
"""The authority, the certificate and the key of a client."""
_RECORD = "/proa/cluster"


@dataclass(frozen=True)
class Record:
    """What only control planes can change."""

    size: int
    """How many control planes there should be."""
    version: str
    """The minor version that all nodes are meant to run."""
    signers: tuple[str, ...]
    """The machines that are or were control planes."""
    addons: str = ""
    """The fingerprint of the configuration with which kube-proxy and CoreDNS were installed."""


@contextlib.contextmanager
def connected(system: System, addresses: Iterable[str]) -> Iterator[Etcd]:
    context = client_context(*map(system.path, CLIENT_FILES))
    with contextlib.closing(Etcd(list(map(settings.etcd_url, addresses)), context)) as etcd:
        yield etcd


def address_of(member: Member) -> str:
    return urlsplit(member.peer_url).hostname or ""


async def voters(etcd: Etcd) -> dict[str, str]:
    """Return the names of the members that vote, by their addresses."""
    etcd_members = await members.listed(etcd)
    return {address_of(member): member.name for member in etcd_members if not member.learner}


async def answering(etcd: Etcd, etcd_members: Iterable[Member]) -> set[str]:
    """Return the IDs of the members that answer."""
    member_list = list(etcd_members)
    results = await asyncio.gather(*(members.is_up(member, etcd.context) for member in member_list))
    return {member.id for member, is_up in zip(member_list, results, strict=True) if is_up}


async def load(etcd: Etcd) -> Record | None:
    entry = await etcd.get(_RECORD)
    return Record(**known_fields(Record, entry.document)) if entry else None


async def create(etcd: Etcd, record: Record) -> None:
    await etcd.replace(_RECORD, json.dumps(asdict(record)), 0)


async def change(etcd: Etcd, **values: object) -> None:
    """Change some fields of the record."""
    while entry := await etcd.get(_RECORD):
        if await etcd.replace(_RECORD, json.dumps(entry.document | values), entry.changed):
            return
    raise EtcdError("Kubernetes is still being set up")
