"""What the fleet's map says about moving an application. No disk or network."""

from __future__ import annotations

from proa.wire.fleet_map import FleetMap

PORT = 874
"""During a move, its destination listens here in the private network."""


def holds(known: FleetMap, app: str) -> list[tuple[str, str]]:
    """Return the machines and applications whose requests reach an application from elsewhere.

    These are the applications that it shares a port with, and then the machines that it has left.
    """
    shares = (share for copy in known.copies(app).values() for share in copy.shares)
    clients = sorted({client for share in shares for client in share.apps} - {app})
    pairs = [(machine, client) for client in clients for machine in known.copies(client)]
    present = known.others("")
    earlier = known.apps.get(app, {}).items()
    return pairs + [(name, app) for name, copy in earlier if copy.moved_to and name in present]


def successor(known: FleetMap, app: str, machine: str) -> str:
    """Return where the copy of a machine runs now, or that machine if it runs nowhere else."""
    copies = known.apps.get(app, {})
    name = machine
    for _ in copies:
        if name in copies and copies[name].moved_to:
            name = copies[name].moved_to
    return name if name in known.copies(app) else machine
