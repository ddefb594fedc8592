"""Write the DNS zone ``internal``: the cluster's services, and applications that share a port."""

from __future__ import annotations

from collections.abc import Mapping

from proa.machine.system import file_locks
from proa.machine.system.machine import System

SERVER = "proa-names.service"
# On disk, so that names also work after a reboot without a quorum.
FILE = "/var/lib/proa/names/internal.zone"
TTL = 5

_SHARED = " ; shared"
_HIDDEN = "; hidden: "


def header(serial: int) -> str:
    """Return a zone without services."""
    soa = f"@ SOA ns root {serial % 2**32} 3600 600 86400 {TTL}"
    return f"$ORIGIN internal.\n$TTL {TTL}\n{soa}\n@ NS ns\nns A 127.0.0.1\n"


def read(system: System) -> dict[str, str]:
    """Return the address of each application that has a name in the zone."""
    lines = (line.split() for line in system.text(FILE).splitlines() if line.endswith(_SHARED))
    return {words[0].removesuffix(".service"): words[2] for words in lines}


def cluster_services(system: System) -> set[str]:
    """Return the names that the cluster's services have in the zone."""
    lines = system.text(FILE).splitlines()
    return {_service(line) for line in lines if not line.endswith(_SHARED)} - {""}


def with_shared(text: str, addresses: Mapping[str, str]) -> str:
    """Return a zone with exactly these applications.

    Any local user can write to etcd, so the cluster's records for their names become comments.
    """
    lines = []
    for line in text.splitlines():
        if not line.endswith(_SHARED):
            record = line.removeprefix(_HIDDEN)
            lines.append(_HIDDEN + record if _service(record) in addresses else record)
    lines += [f"{app}.service A {address}{_SHARED}" for app, address in sorted(addresses.items())]
    return "\n".join(lines) + "\n"


def _service(record: str) -> str:
    labels = record.partition(" ")[0].split(".")
    if labels[-2:] == ["_tcp", "service"]:
        return labels[0].removeprefix("_")
    return labels[-2] if labels[-1] == "service" else ""


def write(system: System, *, cluster: str = "", addresses: Mapping[str, str] | None = None) -> None:
    """Replace the cluster's part of the zone, or the applications in it."""
    with file_locks.acquire(system.run_dir / "names.lock"):
        addresses = read(system) if addresses is None else addresses
        text = with_shared(cluster or system.text(FILE) or header(1), addresses)
        system.path(FILE).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        system.files.replace(system.path(FILE), text)


def load(system: System) -> None:
    """Let the name server read the zone. Raise MachineError if it keeps the earlier one."""
    # systemd drops the reload of a unit that is still starting, perhaps with the earlier zone.
    if system.run(["systemctl", "start", SERVER], 120).code != 0:
        return  # it reads the zone when it starts again
    system.output("systemctl", "reload", SERVER)
