"""Get the changes of the fleet's map that this machine has missed, and notice broken links."""

from __future__ import annotations

import random

from proa.machine.fleet import LINKS, MAP, NETDEV
from proa.machine.system.machine import System

_ASKED = 3
"""So many random machines are asked each minute, which passes a change on exponentially."""
_ASKED_AGAIN = 12
_SECONDS = 6


def run(system: System) -> None:
    """Ask a few other machines, and repeat the effects if the map is new or they have failed."""
    if not system.path(MAP).exists() or system.identity_is_held:
        return
    from proa.machine.fleet import store, trigger  # most machines are alone

    try:
        if system.path(NETDEV).exists():
            _ask_others(system)
        else:
            system.path(LINKS).unlink(missing_ok=True)
    finally:
        if not store.is_applied(system):
            trigger.apply_soon(system)


def _ask_others(system: System) -> None:
    from proa.machine.fleet import exchange, links, store, wireguard

    known = store.read(system)
    name = store.own_name(system)
    peers = known.others(name)
    again = [other for other in links.broken(system) if other in peers][:_ASKED_AGAIN]
    asked = {*again, *random.sample(sorted(peers), min(_ASKED, len(peers)))}
    silent = exchange.fetch(system, _SECONDS, asked).silent
    if own := known.machines.get(name):
        links.record(system, own, peers, silent)
    if silent:
        wireguard.apply(system)  # the interface may be gone, or a peer's endpoint outdated
        exchange.listen(system)
