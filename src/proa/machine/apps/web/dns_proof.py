"""Find out whether a certificate authority would reach an application under a name."""

from __future__ import annotations

import contextlib
import errno
import http.client
import os
import secrets
import socket
import ssl
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address

_SECONDS = 4
_MAX_ADDRESSES = 16
_NO_ROUTE = (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
_REDIRECTS = (301, 302, 303, 307, 308)
_BOT_FILTERS = (403, 429)


class Result(StrEnum):
    """What the machine can tell about a name."""

    PROVEN = "proven"
    WRONG = "wrong"
    UNKNOWN = "unknown"  # a machine behind NAT may be unable to reach its own public address


@dataclass(frozen=True)
class Proof:
    """A result, and unless the name is proven, its reason."""

    result: Result
    reason: str = ""


def find(name: str, thumbprint: str, own: Collection[str]) -> Proof:
    """Request a challenge from each address of a name, except the machine's ``own`` ones."""
    try:
        entries = socket.getaddrinfo(name, 80, type=socket.SOCK_STREAM)
    except OSError as error:
        if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
            return Proof(Result.WRONG, "it is not in DNS")
        # A machine that uses an HTTP proxy may have no DNS at all.
        has_proxy = "https_proxy" in map(str.lower, os.environ)
        return Proof(Result.UNKNOWN if has_proxy else Result.WRONG, "DNS does not answer for it")
    addresses = sorted({str(entry[4][0]) for entry in entries})[:_MAX_ADDRESSES]
    proofs = [
        Proof(Result.PROVEN) if address in own else _at(address, name, thumbprint, own)
        for address in addresses
    ]
    order = (Result.WRONG, Result.UNKNOWN, Result.PROVEN)
    unknown = Proof(Result.UNKNOWN, "this machine has no route to its addresses")
    return min(filter(None, proofs), key=lambda proof: order.index(proof.result), default=unknown)


def all_answer(name: str, target: str) -> bool:
    """Return whether a proxy of Proa reports an application's health at each address of a name."""
    try:
        entries = socket.getaddrinfo(name, 80, type=socket.SOCK_STREAM)
        addresses = sorted({str(entry[4][0]) for entry in entries})
    except OSError:
        return False
    answers = []
    for address in addresses[:_MAX_ADDRESSES]:
        try:
            answers.append(_follow(address, name, target)[1].startswith(b"ok "))
        except (OSError, http.client.HTTPException) as error:
            if getattr(error, "errno", 0) not in _NO_ROUTE:
                return False
    return bool(answers) and all(answers)


def _at(address: str, name: str, thumbprint: str, own: Collection[str]) -> Proof | None:
    """Return None if this machine lacks IPv4 or IPv6, which the address needs."""
    token = secrets.token_urlsafe()
    path = f"/.well-known/acme-challenge/{token}"
    try:
        status, body = _follow(address, name, path)
    except (OSError, http.client.HTTPException) as error:
        if getattr(error, "errno", 0) in _NO_ROUTE:
            return None
        return Proof(Result.UNKNOWN, f"its address {address} does not answer")
    if body.strip() == f"{token}.{thumbprint}".encode():
        return Proof(Result.PROVEN)
    if status in _BOT_FILTERS:
        return Proof(Result.UNKNOWN, f"its address {address} answers with status {status}")
    result = Result.UNKNOWN if _may_be_router(address, own) else Result.WRONG
    return Proof(result, f"its address {address} does not lead to this application")


def _may_be_router(address: str, own: Collection[str]) -> bool:
    """Many routers forward a port only from outside, and show their own page to the inside."""

    def is_public_ipv4(text: str) -> bool:
        return ":" not in text and ip_address(text).is_global

    return is_public_ipv4(address) and not any(map(is_public_ipv4, own))


def _follow(address: str, name: str, path: str) -> tuple[int, bytes]:
    status, body = _get(address, 80, name, path)
    # A proxy in front may enforce HTTPS.
    return _get(address, 443, name, path) if status in _REDIRECTS else (status, body)


def _get(address: str, port: int, name: str, path: str) -> tuple[int, bytes]:
    with contextlib.closing(http.client.HTTPConnection(name)) as connection:
        connection.sock = socket.create_connection((address, port), _SECONDS)
        if port == 443:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE  # like the authority (RFC 8555, 8.3)
            connection.sock = context.wrap_socket(connection.sock, server_hostname=name)
        connection.request("GET", path, headers={"User-Agent": "Proa"})
        response = connection.getresponse()
        return response.status, response.read(1000)
