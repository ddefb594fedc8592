"""Find the IP address at which the other machines reach a server."""

from __future__ import annotations

import contextlib
import ipaddress
import socket

from proa.ssh.address import ssh_settings
from proa.ssh.connection import Connection
from proa.wire.errors import ErrorKind, UserError

_OWN_ADDRESSES = (
    'echo "$SSH_CONNECTION" | cut -d " " -f 3;'
    " for family in -4 -6; do"
    " card=$(ip $family route show default | sed -n '1s/.* dev \\([^ ]*\\).*/\\1/p');"
    " ip $family -o address show dev \"$card\" scope global | awk '{ print $4 }' | cut -d / -f 1;"
    " done"
)


def given(name: str) -> str:
    """Return the address of ``--address``, if possible with IPv4."""
    if addresses := _resolve(name):
        return addresses[0]
    hint = "check its name, or give its IP address with --address"
    raise UserError(f"cannot find {name!r}", hint=hint, kind=ErrorKind.USAGE)


def of(server: Connection) -> str:
    """Return the address of a server, before the connection has become root."""
    if addresses := [*seen(server), *_usable(server.run(_OWN_ADDRESSES).split())]:
        return addresses[0]
    host = ssh_settings(server.target, server.options)["hostname"]
    hint = "give the IP address at which other machines reach it with --address"
    raise UserError(f"cannot find the address of {host}", hint=hint, kind=ErrorKind.USAGE)


def seen(server: Connection) -> list[str]:
    """Return the addresses at which this computer reaches a server.

    In most clouds, only this computer knows the public one. Behind a proxy or a forwarded port,
    this computer's view of a name is of no use.
    """
    settings = ssh_settings(server.target, server.options)
    has_proxy = any(settings.get(key, "none") != "none" for key in ("proxyjump", "proxycommand"))
    flags = socket.AI_NUMERICHOST if has_proxy else 0
    return _usable(_resolve(settings["hostname"], flags)) if settings["port"] == "22" else []


def _usable(texts: list[str]) -> list[str]:
    usable = []
    for text in texts:
        with contextlib.suppress(ValueError):
            address = ipaddress.ip_address(text)
            if not (address.is_loopback or address.is_link_local):
                usable.append(str(address))
    return usable


def _resolve(name: str, flags: int = 0) -> list[str]:
    try:
        entries = socket.getaddrinfo(name, None, flags=flags)
    except (OSError, ValueError):
        return []
    addresses = [ipaddress.ip_address(entry[4][0]) for entry in entries]
    return [str(address) for address in sorted(addresses, key=lambda address: address.version)]
