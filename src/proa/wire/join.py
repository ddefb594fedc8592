"""How a machine joins a cluster: the messages between the machine and ``proa serve``.

A machine sends a :class:`Request` to the join URL and gets an :class:`Answer`. The URL's fragment
is the token's secret. HTTP clients never send fragments: instead, both sides sign their messages
with the secret. So joining is safe over plain HTTP, and the machine knows that the answer is
genuine.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from ipaddress import ip_address
from typing import Any

SIGNATURE = "X-Proa-Signature"
"""The header with the signature that the token's secret makes."""
KEY_SIGNATURE = "X-Proa-Key-Signature"
"""The header with the signature of the machine's own key (ECDSA with SHA-256, in hex digits)."""

MAX_BYTES = 64 << 10

NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?")


class JoinError(ValueError):
    """An invalid message. The text names the field."""


@dataclass(frozen=True)
class Request:
    """A machine asks to join, or to renew its certificate. The key identifies it.

    ``name`` is its hostname, ``public_key`` is in PEM format. ``number`` counts the machine's
    requests, so that nobody can send an old one again. ``members`` are the names of the cluster's
    current members, if the machine knows them.
    """

    name: str
    address: str
    machine_id: str
    public_key: str
    number: int
    members: tuple[str, ...] = ()


@dataclass(frozen=True)
class Answer:
    """What a machine needs to take part in the cluster.

    ``name`` and ``address`` are those of this machine, ``members`` those of the machines that store
    the cluster's data. It is empty until ``missing`` more machines have joined. Certificates are in
    PEM format.
    """

    cluster: str
    name: str
    address: str
    size: int
    missing: int
    certificate: str
    authority: str
    members: Mapping[str, str] = field(default_factory=dict)


def sign(secret: str, *parts: bytes) -> str:
    """Return the signature of a message. The server's includes the signature of the request."""
    lengths = b"".join(len(part).to_bytes(8, "big") for part in parts)
    return hmac.new(secret.encode(), lengths + b"".join(parts), hashlib.sha256).hexdigest()


def is_signed(signature: str, secret: str, *parts: bytes) -> bool:
    """Return whether this is the signature of a message."""
    return hmac.compare_digest(signature.encode(), sign(secret, *parts).encode())


def dump(message: Request | Answer) -> bytes:
    """Return a message as JSON."""
    return json.dumps(asdict(message)).encode()


def load_request(data: bytes) -> Request:
    """Parse a request, or raise :class:`JoinError`."""
    document = _object(data)
    members = document.get("members", [])
    if not isinstance(members, list) or not all(isinstance(name, str) for name in members):
        raise JoinError("members is not a list of names")
    number = _number(document, "number")
    request = Request(**_texts(document, Request), number=number, members=tuple(members))
    if not NAME.fullmatch(request.name):
        raise JoinError("name is not a hostname")
    if not (request.machine_id.isprintable() and len(request.machine_id) <= 128):
        raise JoinError("machine_id is not an ID")
    if not request.public_key.isascii() or "\0" in request.public_key:
        raise JoinError("public_key is not in PEM format")
    _check_address(request.address, "address")
    return request


def load_answer(data: bytes) -> Answer:
    """Parse an answer, or raise :class:`JoinError`."""
    document = _object(data)
    members = document.pop("members", None)
    if not isinstance(members, dict):
        raise JoinError("members is not an object")
    for name, address in members.items():
        if not NAME.fullmatch(name):
            raise JoinError("members: a name is invalid")
        _check_address(address, f"members.{name}")
    return Answer(
        **_texts(document, Answer),
        size=_number(document, "size"),
        missing=_number(document, "missing"),
        members=members,
    )


def _object(data: bytes) -> dict[str, Any]:
    try:
        document = json.loads(data)
    except (ValueError, RecursionError):
        raise JoinError("the message is not JSON") from None
    if not isinstance(document, dict):
        raise JoinError("the message is not an object")
    return document


def _texts(document: Mapping[str, Any], kind: type[Request] | type[Answer]) -> dict[str, Any]:
    """Return the fields that are text."""
    names = [entry.name for entry in fields(kind) if entry.type == "str"]
    for name in names:
        if not isinstance(document.get(name), str):
            raise JoinError(f"{name} is not text")
    return {name: document[name] for name in names}


def _number(document: Mapping[str, Any], name: str) -> int:
    number = document.get(name)
    if type(number) is not int or not 0 <= number < 1 << 63:
        raise JoinError(f"{name} is not a number")
    return number


def _check_address(text: object, where: str) -> None:
    """Reject anything but a plain address: IPv6 addresses can have a zone, which is any text."""
    try:
        ip_address(str(text))
        valid = "%" not in str(text)
    except ValueError:
        valid = False
    if not valid:
        raise JoinError(f"{where} is not an IP address")
