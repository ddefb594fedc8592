"""After a boot, find out whether other machines have taken over applications, and end the standby.

A machine that was removed or replaced gets no map, because the others reject its key. To that
machine, a broken private network looks the same, so in both cases its applications keep waiting.
"""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor

from proa.machine.apps import standby
from proa.machine.fleet import HAS_CONNECTED, MAP, exchange, links, store, trigger
from proa.machine.system.machine import System
from proa.wire.errors import UserError

SILENCE_SECONDS = 20
"""If no other machine is up for this long, the applications start."""

_FETCH_SECONDS = 4
_AT_ONCE = 32
_NO_MAP = f"it may have moved, so it waits: {MAP} is damaged; delete it, and run `proa deploy`"
_PROBLEM = (
    "it may have moved, so it waits: {} is up, but does not answer in the private network;"
    " `proa apps restart --force` starts it anyway"
)


def run(system: System) -> None:
    """Ask the other machines until the applications on standby may start."""
    began = system.monotonic()
    while (waiting := standby.read(system)).apps:
        if not _has_map(system):  # the minutely run tries again
            standby.explain(system, _NO_MAP)
            return
        if not store.read(system).others(store.own_name(system)) or _has_fetched(system):
            break
        if waiting.problem:  # it stays, or a removed machine would start when the others reboot
            system.sleep(_FETCH_SECONDS)
        elif system.has_job("network-online.target"):
            began = system.monotonic()
        elif system.monotonic() - began >= SILENCE_SECONDS:
            if not (names := _up_but_cut_off(system)):
                _has_fetched(system)  # one may have come up meanwhile
                print("no other machine has sent its map, so the applications start")
                break
            problem = _PROBLEM.format(names[0])
            standby.explain(system, problem)
            print(f"{', '.join(waiting.apps)}: {problem}", flush=True)
    standby.end(system, waiting.apps)
    system.run(["systemctl", "start", "--no-block", "proa-apps-data.service"], 60)


def _has_map(system: System) -> bool:
    try:
        return bool(store.read(system).machines)
    except UserError:
        return False


def _has_fetched(system: System) -> bool:
    fetched = exchange.fetch(system, _FETCH_SECONDS)
    if fetched.has_changed:
        trigger.apply_soon(system)
    return bool(fetched.answered)


def _up_but_cut_off(system: System) -> list[str]:
    """Return the machines that answer only outside of the private network.

    One that answers inside, and has sent no map, has rolled back to release 0.3.0.
    """
    if not system.path(HAS_CONNECTED).exists():  # most likely, the provider blocks WireGuard
        return []
    known = store.read(system)
    own = store.own_name(system)
    others = known.others(own)

    def has_ssh(address: str) -> bool:
        return links.accepts(address, links.SSH_PORT)

    def is_cut_off(name: str) -> bool:
        outside = links.outside_addresses(others[name], known.machines.get(own))
        return any(map(has_ssh, outside)) and not has_ssh(others[name].address)

    with ThreadPoolExecutor(_AT_ONCE) as pool:
        return list(itertools.compress(others, pool.map(is_cut_off, others)))
