"""Find out how this machine reaches the etcd of its cluster."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass

from proa.machine.cluster import joining, members
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System


@dataclass(frozen=True)
class Access:
    """The members' URLs, and the name of this machine.

    ``member`` is the name of the member that runs on this machine, or "".
    """

    name: str
    urls: Sequence[str]
    context: ssl.SSLContext | None = None
    member: str = ""


def find(system: System, *, own_etcd: bool = True) -> Access:
    """Return how to reach etcd, or raise :class:`MachineError` if this machine is in no cluster.

    A cluster is made with `proa cluster`, or with ``own_etcd`` also with ``coreos.etcd2``.
    """
    if answer := joining.joined(system):
        urls = members.client_urls(answer)
        member = answer.name if system.path(members.ENVIRONMENT).exists() else ""
        return Access(answer.name, urls, joining.tls(system), member)
    if not (own_etcd and has_own_etcd(system)):
        hint = "set proa.cluster.join in its cloud-config; see `proa cluster new`"
        raise MachineError(Code.UNEXPECTED, "this machine is in no cluster", hint)
    own, machine_id = _own_settings(system), system.text("/etc/machine-id")
    # Many machines cannot reach the public address that they advertise.
    local = f"{members.LOCAL},{own.get('ETCD_ADVERTISE_CLIENT_URLS', '')}"
    urls = (own.get("LOCKSMITHD_ENDPOINT") or local).rstrip(",").split(",")
    files = (own.get(f"LOCKSMITHD_ETCD_{name}FILE", "") for name in ("CA", "CERT", "KEY"))
    member = own.get("ETCD_NAME", "").replace("%m", machine_id)
    return Access(machine_id, urls, tls(*files), member)


def has_own_etcd(system: System) -> bool:
    """Return whether the cloud-config has ``coreos.etcd2``, or an endpoint for locksmith."""
    return not {"ETCD_NAME", "LOCKSMITHD_ENDPOINT"}.isdisjoint(_own_settings(system))


def _own_settings(system: System) -> dict[str, str]:
    """Return the variables that cloud-config gives to etcd and locksmithd."""
    path = "/run/systemd/system/{}.service.d/20-cloudinit.conf"
    text = "\n".join(system.text(path.format(unit)) for unit in ("etcd", "locksmithd"))
    found = (line.removeprefix("Environment=").strip('"') for line in text.splitlines())
    return assignments("\n".join(found))


def tls(authority: str, certificate: str, key: str) -> ssl.SSLContext:
    """Return a context for an etcd that the owner has configured."""
    context = ssl.create_default_context(cafile=authority or None)
    if certificate:
        context.load_cert_chain(certificate, key or None)
    return context
