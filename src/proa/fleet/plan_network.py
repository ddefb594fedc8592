"""Decide which entries the fleet's map gets for its machines. Nothing here touches a machine."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from proa.fleet import maps
from proa.fleet.model import ConnectMachines, Desired
from proa.wire.fleet_map import MACHINE_ADDRESSES, FleetMap, Peer
from proa.wire.tasks import NetworkState, State


def steps(desired: Desired, states: Mapping[str, State]) -> Iterator[ConnectMachines]:
    """Yield the step that connects the machines. A fleet that never had two needs none."""
    known = maps.merged(states.values())
    if states and (len(desired.settings) > 1 or known.machines):
        yield ConnectMachines(tuple(outdated(known, states)))


def outdated(known: FleetMap, states: Mapping[str, State]) -> list[str]:
    """Return the machines whose peers will change."""
    members = {name: s for name, s in states.items() if not is_expelled(known, name, s.network)}
    has_news = any(needs_entry(known, name, state.network) for name, state in members.items())
    return [
        name
        for name, state in members.items()
        if has_news or state.network.fleet_map.machines != known.machines
    ]


def is_expelled(known: FleetMap, name: str, network: NetworkState) -> bool:
    """Return whether a machine was removed or replaced. An outdated checkout may still list it."""
    entry = known.machines.get(name)
    if entry is None or not network.public_key:
        return False
    return entry.is_removed or entry.public_key != network.public_key


def needs_entry(known: FleetMap, name: str, network: NetworkState) -> bool:
    """Return whether a machine is new, has another key or address, or shares its private one."""
    entry = known.machines.get(name)
    return (
        entry is None
        or entry.public_key != network.public_key
        or not {*network.addresses} <= {*entry.endpoints}
        or entry.address in _taken(known, name)
    )


def entry(known: FleetMap, name: str, public_key: str, endpoints: Sequence[str]) -> Peer:
    """Return a machine's next entry. A name keeps its private address."""
    earlier = known.machines.get(name)
    if earlier and earlier.address not in _taken(known, name):
        address = earlier.address
    else:
        address = _new_address(name, {peer.address for peer in known.machines.values()})
    new = Peer(address=address, public_key=public_key, endpoints=tuple(dict.fromkeys(endpoints)))
    if earlier is None:
        return new
    is_same = replace(new, serial=earlier.serial) == earlier
    return earlier if is_same else replace(new, serial=earlier.serial + 1)


def _taken(known: FleetMap, name: str) -> set[str]:
    """Return the addresses that a machine must leave to others, if two have got the same one."""
    return {peer.address for other, peer in known.others(name).items() if other < name}


def _new_address(name: str, used: Collection[str]) -> str:
    """Derive an address from the name, so that installations need not wait for each other."""
    start = int.from_bytes(hashlib.sha256(name.encode()).digest()[:4])
    usable = MACHINE_ADDRESSES.num_addresses - 2
    addresses = (str(MACHINE_ADDRESSES[1 + number % usable]) for number in itertools.count(start))
    return next(address for address in addresses if address not in used)


def removal(known: FleetMap, names: Collection[str]) -> FleetMap:
    """Return the change that removes machines from the private network."""
    return FleetMap(
        machines={
            name: replace(peer, serial=peer.serial + 1, is_removed=True)
            for name, peer in known.machines.items()
            if name in names and not peer.is_removed
        }
    )
