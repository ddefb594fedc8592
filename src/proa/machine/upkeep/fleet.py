"""Get the changes of the fleet's map that this machine has missed, and apply them."""

from __future__ import annotations

import random

from proa.machine.fleet import MAP, NETDEV
from proa.machine.system.machine import System

_ASKED = 3
"""With so many random machines a minute, a change reaches a thousand within a few minutes."""
_SECONDS = 6


def run(system: System) -> None:
    """Ask a few other machines, and repeat the effects if the map is new or they have failed."""
    if not system.path(MAP).exists():
        return
    from proa.machine.fleet import exchange, store, trigger, wireguard  # most machines are alone

    if system.path(NETDEV).exists() and not system.identity_is_held:
        others = sorted(store.read(system).others(store.own_name(system)))
        asked = random.sample(others, min(_ASKED, len(others)))
        if exchange.fetch(system, _SECONDS, asked).silent:
            wireguard.apply(system)  # the interface may be gone, or a peer's endpoint outdated
    if not store.is_applied(system):
        trigger.apply_soon(system)
