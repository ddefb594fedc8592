"""Find machines on the update server by name, group or label.

A deployment sends secrets, and a machine reports its own name and addresses. So only machines that
sign their reports count, and ssh checks the host key under the machine's name at every address.
"""

from __future__ import annotations

import ipaddress
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from proa.client.server import Server
from proa.progress import Report
from proa.server.model import Trust
from proa.server.monitoring import apps, workload
from proa.server.monitoring.apps import AppInstance
from proa.server.updates import inventory
from proa.server.updates.inventory import ListedMachine
from proa.ssh.address import Address, Selector
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable
from proa.wire.words import count

_PAGE_SIZE = inventory.MAX_PAGE
_HOST_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")
_MACHINE_ID = re.compile(r"[0-9a-f]{32}")


def locate(server: Server, address: Address, note: Report) -> Address:
    """Add the hosts that the server knows for a machine. Other names are left to ssh."""
    name = address.destination.rpartition("@")[2]
    wanted = address.machine_id or name
    matching = [
        machine
        for machine in _listed(server, query=wanted)
        if wanted in (machine.id, machine.alias)
    ]
    trusted = list(filter(_is_trusted, matching))
    if not trusted and address.machine_id:
        hint = "`proa machines` lists them; name those that you mean"
        raise UserError(f"{name} is no longer an approved machine", hint=hint)
    if not trusted:
        if matching:  # anybody can invent such a machine, so this must not stop a deployment
            note(f"{name} or its key is not approved, so the address that it reports is not used")
        return address
    # A machine that was installed again leaves a missing one with the same name.
    running = [machine for machine in trusted if not machine.missing] or trusted
    if len(running) > 1:
        hint = f"use one of their IDs: {', '.join(machine.id for machine in running)}"
        raise UserError(f"{count(len(running))} are named {name}", hint=hint, kind=ErrorKind.USAGE)
    return _with_hosts(server, address, running[0], is_behind_gateway=False)


def select(
    server: Server, selector: Selector, options: Sequence[str], note: Report
) -> list[Address]:
    """Return the running machines of a group or with labels, in the order of their names."""
    listed = _listed(server, group=selector.group, labels=selector.labels)
    usable = _usable([machine for machine in listed if _matches(machine, selector)], note)
    if not usable:
        raise UserError(
            f"no approved machine with {selector} is running",
            hint="`proa machines` lists the machines",
            kind=ErrorKind.NOT_FOUND,
        )
    aliases = Counter(machine.alias.lower() for machine in usable)
    sources = Counter(machine.ip for machine in usable)
    addresses = []
    for machine in usable:
        name = _name(machine) if aliases[machine.alias.lower()] == 1 else machine.id
        address = Address(name, name, tuple(options), server=selector.server, selector=selector)
        is_behind_gateway = sources[machine.ip] > 1
        addresses.append(_with_hosts(server, address, machine, is_behind_gateway=is_behind_gateway))
    return addresses


def applications(server: Server) -> Iterator[AppInstance]:
    """Yield each application on each approved machine."""
    after: str | None = ""
    while after is not None:
        page = server.call(apps.list_app_instances, after=after, limit=_PAGE_SIZE)
        yield from page.instances
        after = page.next


def hosts(own: Sequence[str], source: str, *, is_behind_gateway: bool) -> tuple[str, ...]:
    """Return the addresses at which ssh should try a machine, the most likely first.

    ``source`` is where its requests come from. In most clouds, that is its public address.
    """
    reported = [address for address in map(_parse, own) if address is not None]
    seen = _parse(source)
    if seen is not None and not is_behind_gateway:
        reported.append(seen)
    reported.sort(key=lambda address: not address.is_global)
    return tuple(dict.fromkeys(map(str, reported)))


def _parse(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return an address, or None if it is invalid or cannot belong to another computer."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address):
        if address.scope_id:
            return None
        address = address.ipv4_mapped or address
    is_local = address.is_loopback or address.is_link_local or address.is_unspecified
    return None if is_local or address.is_multicast else address


def _with_hosts(
    server: Server, address: Address, machine: ListedMachine, *, is_behind_gateway: bool
) -> Address:
    own = server.call(workload.present_health, machine.id).addresses
    if machine.address != machine.ip:  # after a reboot, only the primary one is known at first
        own.append(machine.address)
    candidates = hosts(own, machine.ip, is_behind_gateway=is_behind_gateway)
    return replace(address, hosts=candidates, machine_id=machine.id)


def _listed(
    server: Server, *, query: str = "", group: str = "", labels: Sequence[str] = ()
) -> Iterator[ListedMachine]:
    after: str | None = ""
    while after is not None:
        page = server.call(
            inventory.list_machines,
            query=query,
            group=group,
            label=labels,
            sort=inventory.Sort.NAME,
            after=after,
            limit=_PAGE_SIZE,
        )
        yield from page.machines
        after = page.next


def _matches(machine: ListedMachine, selector: Selector) -> bool:
    """Return whether a machine has all labels. The server uses only the last value of each."""
    pairs = (label.partition("=") for label in selector.labels)
    return all(machine.labels.get(name) == value for name, _, value in pairs)


def _usable(machines: Sequence[ListedMachine], note: Report) -> list[ListedMachine]:
    """Return the machines that can get a deployment, and say which are left out."""
    pending = [machine for machine in machines if machine.trust is Trust.PENDING]
    approved = [machine for machine in machines if machine.trust is not Trust.PENDING]
    unsigned = [machine for machine in approved if not _is_trusted(machine)]
    missing = [machine for machine in approved if _is_trusted(machine) and machine.missing]
    if pending:  # strangers choose their names
        note(f"leaving out {count(len(pending))} without approval")
    if unsigned:
        note(f"leaving out {_names(unsigned)}: no approved key; see `proa machines approve`")
    if missing:
        note(f"leaving out {_names(missing)}: off, or not reporting")
    return [machine for machine in approved if _is_trusted(machine) and not machine.missing]


def _is_trusted(machine: ListedMachine) -> bool:
    return machine.trust is Trust.SIGNED and bool(_MACHINE_ID.fullmatch(machine.id))


def _name(machine: ListedMachine) -> str:
    """Return a machine's alias if ssh can take it only for a host's name, or else its ID."""
    looks_like_address = machine.alias.replace(".", "").isdecimal()
    is_name = _HOST_NAME.fullmatch(machine.alias) and not looks_like_address
    return machine.alias if is_name else machine.id


def _names(machines: Sequence[ListedMachine]) -> str:
    first = ", ".join(printable(_name(machine)) for machine in machines[:5])
    return f"{first} and {len(machines) - 5:,} more" if machines[5:] else first
