"""Write the DNS zone ``internal`` from the services in etcd, for Knot DNS on this machine."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import ip_address

from proa.machine.cluster import services
from proa.machine.cluster.etcd import KeyValue
from proa.machine.system.zone import header


def zone(entries: Mapping[str, KeyValue]) -> str:
    """Return the zone file. ``entries`` are those of :data:`services.SERVICES`.

    ``web.service`` has the addresses of all healthy instances, and SRV records with their ports.
    """
    serial = max((entry.changed for entry in entries.values()), default=1) + len(entries)
    records = {record for key, entry in entries.items() for record in _records(key, entry)}
    return header(serial) + "".join(f"{record}\n" for record in sorted(records))


def _records(key: str, entry: KeyValue) -> Iterator[str]:
    """Yield the records of one instance. Any local user can write to etcd, so check all of it."""
    name, _, instance = key.removeprefix(services.SERVICES).partition("/")
    machine = instance.partition(":")[0].lower()
    try:
        address = ip_address(str(entry.document.get("address")))
        port = int(str(entry.document.get("port")))
    except ValueError:
        return
    if not (services.NAME.fullmatch(name) and services.NAME.fullmatch(machine)):
        return
    if "%" in str(address) or not 0 < port < 1 << 16:
        return
    kind = "A" if address.version == 4 else "AAAA"
    host = f"{machine}.{name}.service"
    yield f"{name}.service {kind} {address}"
    yield f"{host} {kind} {address}"
    yield f"{name}.service SRV 0 10 {port} {host}"
    yield f"_{name}._tcp.service SRV 0 10 {port} {host}"
