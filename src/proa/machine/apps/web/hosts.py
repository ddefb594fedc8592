"""Read and write Caddy's ``/etc/hosts``, which decides where requests go."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from proa.machine.apps import store
from proa.machine.apps.web import DIRECTORY
from proa.machine.system.machine import System

PATH = f"{DIRECTORY}/hosts"


def read(system: System) -> dict[str, str]:
    """Return the address of each name."""
    rows = (line.split() for line in system.text(PATH).splitlines())
    return {row[1]: row[0] for row in rows if len(row) == 2}


def change(system: System, newer: Callable[[Mapping[str, str]], Mapping[str, str]]) -> bool:
    """Write the addresses that ``newer`` derives from the old ones. Return whether any differ.

    This overwrites the file in place, because the container has mounted it and not its directory.
    No line ever moves, so a reader sees each name with its old or its new address.
    """
    with store.locked(system, "proxy-hosts"):
        before = read(system)
        changes = newer(before)
        if changes.items() <= before.items():
            return False
        entries = {"localhost": "127.0.0.1"} | before | dict(changes)
        text = "".join(f"{address:<15} {name}\n" for name, address in entries.items())
        system.path(DIRECTORY).mkdir(mode=0o700, exist_ok=True)
        with system.files.target(system.path(PATH), create=True) as file:
            file.write(0, text.encode())
            file.sync()
        return True
