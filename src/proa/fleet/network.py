"""Connect a fleet's machines in their private network, and check that they reach each other."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from proa.fleet import directory, maps, plan_network
from proa.fleet.first_machine import addresses
from proa.fleet.maps import Relayed
from proa.fleet.session import Session
from proa.progress import Report, ignore
from proa.wire import fleet_map, tasks
from proa.wire.errors import UserError
from proa.wire.fleet_map import WIREGUARD_PORT, FleetMap

_CHECK_SECONDS = 20
"""WireGuard repeats a lost handshake after five seconds."""


def connect(machines: Session, warn: Report) -> Relayed:
    """Connect all machines of a session, and note in it which ones are isolated."""
    known = maps.merged(machines.states.values())
    for name in sorted(known.others("").keys() - machines.fleet.machines.keys()):
        warn(
            f"warning: {name} is in the private network, but not in proa-fleet.json;"
            f" get the current file with git, or run `proa machines remove {name}`"
        )
    relayed = _send_entries(machines, list(machines.states), {})
    _check(machines, relayed, list(machines.states))
    return relayed


def add(machines: Session, name: str, installed: Mapping[str, str], warn: Report) -> None:
    """Connect a machine that `proa install` has set up, and check its links.

    ``installed`` has the machines that get a new entry, each with the owner's address or "".
    """
    # Of two installations that run at once, at least one sees the other here.
    machines.fleet.machines = directory.load().machines
    if len(machines.fleet.machines) == 1 and not machines.states[name].network.fleet_map.machines:
        return
    maps.ask(machines, machines.fleet.machines)
    ready = [other for other, state in machines.states.items() if other == name or state.name]
    relayed = _send_entries(machines, ready, installed, warn)
    _check(machines, relayed, [name])


def _send_entries(
    machines: Session, names: Collection[str], installed: Mapping[str, str], warn: Report = ignore
) -> Relayed:
    """Give each machine an entry. Only one that is ``installed`` returns after its removal."""
    known = maps.merged(machines.states.values())
    for name in sorted(names):
        state = machines.states[name]
        if name not in installed:
            if plan_network.is_expelled(known, name, state.network):
                continue
            if not plan_network.needs_entry(known, name, state.network):
                continue
        try:
            key = state.network.public_key or machines.machines[name].run(tasks.CreateKey())
        except UserError as error:
            machines.isolated[name] = f"has no key for the private network: {error.message}"
            continue
        machines.states[name] = replace(state, network=replace(state.network, public_key=key))
        endpoints = _endpoints(machines, name, installed.get(name, ""))
        change = FleetMap(machines={name: plan_network.entry(known, name, key, endpoints)})
        if fleet_map.valid_part(change) != change:
            raise UserError(f"{name} has reported an invalid key or address")
        known = fleet_map.merge(known, change)
    return maps.relay(machines, known, warn, repairs=True)


def _endpoints(machines: Session, name: str, chosen: str) -> list[str]:
    fleet = machines.fleet
    connection = machines.machines[name].connection
    candidates = [
        chosen,
        fleet.installed_server.address if name == fleet.first else "",
        *addresses.seen(connection),
        *machines.states[name].network.addresses,
    ]
    return [address for address in candidates if address]


def _check(machines: Session, relayed: Relayed, names: Sequence[str]) -> None:
    """Let these machines try all others that have the map. Of a pair, the later one is isolated."""
    known = relayed.fleet_map
    members = []
    for name in machines.fleet.in_order():
        if (state := machines.states.get(name)) is None or name in machines.isolated:
            continue
        if plan_network.is_expelled(known, name, state.network):
            machines.isolated[name] = (
                "was removed from the fleet, or replaced; get the current proa-fleet.json with git,"
                f" or add it again with `proa install core@{machines.fleet.machines[name]}`"
            )
        elif name in relayed.missed:
            machines.isolated[name] = f"has not applied the fleet's map: {relayed.missed[name]}"
        elif name in known.machines:
            members.append(name)

    def silent_peers(name: str) -> list[str]:
        earlier = members[: members.index(name)]
        others = [other for other in members if other in earlier or other not in names]
        task = tasks.CheckPeers(tuple(others), _CHECK_SECONDS)
        return machines.machines[name].run(task).split() if others else []

    with ThreadPoolExecutor(8) as pool:
        answers = {name: pool.submit(silent_peers, name) for name in members if name in names}
    for name, answer in answers.items():
        try:
            if silent := [other for other in members if other in answer.result()]:
                machines.isolated[name] = explain(known, name, silent)
        except UserError as error:
            machines.isolated[name] = f"cannot check the private network: {error.message}"


def explain(known: FleetMap, name: str, silent: Sequence[str]) -> str:
    """Return why a machine may not reach others, and what to do. The text follows its name."""
    own = known.machines[name]
    endpoints = {other: fleet_map.endpoint(own, known.machines[other]) for other in silent}
    if apart := [other for other in silent if not endpoints[other]]:
        has, lacks = ("IPv6", "IPv4") if ":" in "".join(own.endpoints) else ("IPv4", "IPv6")
        return (
            f"does not reach {', '.join(apart)} in the private network: it has only {has}, and the"
            f" other side has only {lacks}\n  Give one side an address of the other kind, and"
            " repeat this command."
        )
    tried = ", ".join(f"{other} (at {address})" for other, address in endpoints.items())
    return (
        f"does not reach {tried} in the private network\n"
        f"  Open UDP port {WIREGUARD_PORT} of these machines in your provider's firewall,"
        " and repeat this command.\n"
        "  To correct a machine's address, run: proa install core@HOST --address IP"
    )
