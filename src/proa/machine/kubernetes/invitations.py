"""How a machine gets its keys: requests and invitations, which pass through the cluster's etcd.

Anyone there can write both. A request needs a valid certificate of the cluster, and its answer is
encrypted for that certificate. A node accepts an invitation only from a control plane.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field

from proa.machine.cluster import encryption, joining
from proa.machine.cluster.etcd import Etcd, KeyValue
from proa.machine.kubernetes import model
from proa.machine.kubernetes.model import Node, Overview
from proa.machine.system.errors import MachineError
from proa.machine.system.etcd_settings import AUTHORITY, CERTIFICATE
from proa.machine.system.machine import System
from proa.machine.system.openssl import openssl

FOUNDER = "/proa/kubernetes/founder"
"""Exists once the cluster has been founded."""
_REQUESTS = "/proa/kubernetes/requests/"
_INVITATIONS = "/proa/kubernetes/invitations/"


@dataclass(frozen=True)
class Request:
    """A machine asks for an invitation. Its name and its address are those in its certificate."""

    machine: str
    address: str
    certificate: str
    nonce: str
    """A random text that the answer repeats, so that an old answer is of no use."""
    version: str
    """Its minor version."""
    has_joined: bool
    """Whether it is a worker already, and asks to become a control plane."""


@dataclass(frozen=True)
class Invitation:
    nonce: str
    version: str
    """The minor version of the control plane that has sent it."""
    node: Node
    overview: Overview
    keys: Mapping[str, str] = field(repr=False)
    """Files of the authorities. A worker gets only ca.crt."""
    kubelet: str = field(repr=False)
    """The certificate of the node, and its key."""


# --- A machine that asks ------------------------------------------------------------------------


async def ask(
    system: System, etcd: Etcd, machine: str, nonce: str, *, has_joined: bool
) -> Invitation | None:
    """Return the invitation for this machine, or ask for one."""
    entry = await etcd.get(_INVITATIONS + machine)
    if entry is not None:
        invitation = _opened(system, entry)
        if invitation and invitation.nonce == nonce:
            return invitation
        if invitation and invitation.node.is_founder and not has_joined:
            return invitation  # also after a restart, because nobody would send it again
        await etcd.delete(_INVITATIONS + machine, entry.changed)
    request = {
        "certificate": system.path(CERTIFICATE).read_text(),
        "nonce": nonce,
        "version": model.installed_minor(system),
        "has_joined": has_joined,
    }
    stored = await etcd.get(_REQUESTS + machine)
    if stored is None or stored.document != request:
        await etcd.put(_REQUESTS + machine, json.dumps(request))
    return None


async def withdraw(etcd: Etcd, machine: str) -> None:
    await etcd.delete(_REQUESTS + machine)
    await etcd.delete(_INVITATIONS + machine)


def _opened(system: System, entry: KeyValue) -> Invitation | None:
    try:
        document = joining.verify(system, encryption.unseal(system, entry.value))
        return Invitation(
            nonce=document["nonce"],
            version=document["version"],
            node=model.parse_node(document["node"]),
            overview=model.parse_overview(json.dumps(document["overview"])),
            keys=document["keys"],
            kubelet=document["kubelet"],
        )
    except (MachineError, ValueError, KeyError, TypeError):
        return None


# --- A machine that answers ---------------------------------------------------------------------


async def bootstrap(
    system: System, etcd: Etcd, founder: str, answers: Mapping[Request, Invitation]
) -> bool:
    """Send the first invitations. Return False if another machine has been faster."""
    sealed = {
        _INVITATIONS + request.machine: _sealed(system, request, invitation)
        for request, invitation in answers.items()
    }
    return await etcd.create(FOUNDER, founder, along_with=sealed)


async def prevent_bootstrap(etcd: Etcd) -> None:
    """Make sure that no machine founds a second cluster, even if the key was deleted."""
    if await etcd.get(FOUNDER) is None:
        await etcd.put(FOUNDER, "")


async def unanswered(
    system: System, etcd: Etcd, machines: Collection[str] | None = None
) -> list[Request]:
    """Return the genuine requests that have no invitation yet: all, or those of some machines."""
    requests, _ = await etcd.entries(_REQUESTS)
    answered = (await etcd.entries(_INVITATIONS))[0] if requests else {}
    genuine = []
    for key, entry in sorted(requests.items()):
        machine = key.removeprefix(_REQUESTS)
        if _INVITATIONS + machine in answered or (machines is not None and machine not in machines):
            continue
        if request := verified(system, machine, entry.document):
            genuine.append(request)
        else:  # the machine asks again when it has a valid certificate
            await etcd.delete(key, entry.changed)
    return genuine


def verified(system: System, machine: str, document: Mapping[str, object]) -> Request | None:
    """Return a request if its certificate is valid, and was issued to ``machine``."""
    certificate = str(document.get("certificate"))
    if not encryption.is_one_certificate(certificate):
        return None
    authority = ("-CAfile", str(system.path(AUTHORITY)), "-no-CApath", "-no-CAstore")
    try:
        openssl("verify", *authority, stdin=certificate.encode())
        names = openssl("x509", "-noout", "-ext", "subjectAltName", stdin=certificate.encode())
    except MachineError:
        return None
    name = re.search(r"DNS:([^,\s]+)", names.decode())
    address = re.search(r"IP Address:([0-9.]+),", names.decode())
    if name is None or address is None or name[1] != machine:
        return None
    return Request(
        machine=machine,
        address=address[1],
        certificate=certificate,
        nonce=str(document.get("nonce"))[:64],
        version=str(document.get("version")),
        has_joined=document.get("has_joined") is True,
    )


async def send(system: System, etcd: Etcd, request: Request, invitation: Invitation) -> None:
    await etcd.put(_INVITATIONS + request.machine, _sealed(system, request, invitation))


def _sealed(system: System, request: Request, invitation: Invitation) -> str:
    reader = encryption.Reader(request.machine, request.certificate, ready=True)
    signed = joining.sign(system, asdict(invitation))
    return encryption.seal(system, signed, [reader])
