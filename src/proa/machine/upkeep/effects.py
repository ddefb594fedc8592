"""Make this machine match the fleet's map: the program ``/usr/lib/proa/fleet``.

It can run at any time, and as often as needed. Other code starts it with ``fleet/trigger.py``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

from proa.machine.apps import copies, retirement, sharing
from proa.machine.apps.move import record as moves
from proa.machine.apps.web import destinations
from proa.machine.fleet import APPLIED, exchange, store, wireguard
from proa.machine.system import file_locks
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, system_from_environment
from proa.wire.errors import UserError

_EFFECTS: tuple[Callable[[System], None], ...] = (
    copies.publish,
    wireguard.apply,
    exchange.listen,
    sharing.apply,
    destinations.follow_map,
    moves.follow_map,
    retirement.follow_map,
)
"""Each reads the map by itself. If one fails, the others still run."""

_BOOT_SECONDS = 20
_NEWS_SECONDS = 5


def main() -> int:
    """Apply the map. With the argument ``boot``, also get the changes that were missed.

    With ``news``, get the map of the machine that has connected to proa-fleet-news.socket.
    """
    system = system_from_environment()
    try:
        if sys.argv[1:] == ["news"]:
            _follow(system, os.environ["REMOTE_ADDR"])
            return 0
        try:
            apply(system)
        finally:
            if sys.argv[1:] == ["boot"] and exchange.fetch(system, _BOOT_SECONDS).has_changed:
                apply(system)
    except (UserError, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def _follow(system: System, address: str) -> None:
    callers = [
        name for name, peer in store.read(system).machines.items() if peer.address == address
    ]
    exchange.fetch(system, _NEWS_SECONDS, callers)
    if not store.is_applied(system):
        apply(system)


def apply(system: System) -> None:
    """Run all effects, and raise :class:`MachineError` if one has failed."""
    with file_locks.acquire(system.run_dir / "fleet-effects.lock"):
        digest = store.digest(system)
        system.files.remove(system.path(APPLIED))
        failures = []
        for effect in _EFFECTS:
            try:
                effect(system)
            except (UserError, OSError) as error:
                failures.append(str(error))
        if failures:
            message = f"cannot apply the fleet's map: {'; '.join(failures)}"
            raise MachineError(Code.UNEXPECTED, message)
        system.files.replace(system.path(APPLIED), digest)
