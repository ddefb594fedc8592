"""Find out whether visitors reach a domain, and which DNS records it lacks."""

from __future__ import annotations

import http.client
import ipaddress
import socket
import ssl
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from proa.wire.app_settings import is_local

_CERTIFICATE_SECONDS = 60
_REQUEST_SECONDS = 10


@dataclass(frozen=True)
class Reachability:
    """Whether a URL answers from this computer."""

    url: str
    answers: bool
    problem: str = ""
    records: tuple[str, ...] = ()
    """The DNS records to create, as lines of a zone file."""


def resolve(name: str) -> set[str]:
    """Return the addresses of a name, or none."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return set()
    return {str(entry[4][0]) for entry in found}


def check(url: str, machines: Mapping[str, Sequence[str]]) -> Reachability:
    """Request a URL if its name leads to the machines.

    ``machines`` has the addresses of each machine by name, the one that ssh uses first.
    """
    scheme, _, name = url.partition("://")
    found = resolve(name)
    own = {address for addresses in machines.values() for address in addresses}
    if not found & own:
        leads = f"leads to {', '.join(sorted(found))}" if found else "is not in DNS yet"
        return Reachability(url, False, f"{name} {leads}", records(name, machines.values()))
    deadline = time.monotonic() + _CERTIFICATE_SECONDS
    while isinstance(error := _request(scheme, name), ssl.SSLError):
        if isinstance(error, ssl.SSLCertVerificationError):
            issuer = "the machine's own authority" if is_local(name) else "an unknown authority"
            reason = f"its certificate is from {issuer} ({error.verify_message})"
            return Reachability(url, False, reason)
        if time.monotonic() > deadline:
            strangers = ", ".join(sorted(found - own))
            cause = f"{name} also leads to {strangers}" if strangers else "port 80 may be closed"
            return Reachability(url, False, f"it has no certificate yet; {cause}")
        time.sleep(0.5)
    if error is not None:
        port = 443 if scheme == "https" else 80
        return Reachability(url, False, f"{error}; a firewall may close port {port}")
    return Reachability(url, True)


def records(name: str, machines: Collection[Sequence[str]]) -> tuple[str, ...]:
    """Return a record for the best address of each kind on each machine."""
    lines = []
    for addresses in machines:
        parsed = [ipaddress.ip_address(address.partition("%")[0]) for address in addresses]
        usable = [address for address in parsed if not address.is_loopback]
        chosen = [address for address in usable if address.is_global] or usable[:1]
        for version, kind in ((4, "A"), (6, "AAAA")):
            of_version = [address for address in chosen if address.version == version]
            lines += [f"{name}. {kind} {address}" for address in of_version[:1]]
    return tuple(dict.fromkeys(lines))


def _request(scheme: str, name: str) -> Exception | None:
    kind = http.client.HTTPSConnection if scheme == "https" else http.client.HTTPConnection
    connection = kind(name, timeout=_REQUEST_SECONDS)
    try:
        connection.request("GET", "/", headers={"User-Agent": "Proa"})
        connection.getresponse()
    except (OSError, http.client.HTTPException) as error:
        return error
    finally:
        connection.close()
    return None
