"""Send the state of the cluster to the update server. ``tasks.reporting`` runs this program.

It is a separate process, so that the agent never holds the data of the whole cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from ipaddress import ip_address

from proa.machine.cluster import access, group, joining, machines, members, rollout, services
from proa.machine.cluster.etcd import Entry, Etcd, EtcdError
from proa.machine.cluster.members import Health
from proa.machine.system import FetchError, http
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, system_from_environment
from proa.wire import cluster_state, join
from proa.wire.cluster_state import GroupState, Instance, Machine, Report, Service, Summary

_MAX_NAME = 80
_NOT_SUPPORTED = (404, 405)


def main() -> int:
    """Send one report."""
    system = system_from_environment()
    try:
        if settings := joining.read_settings(system):
            send(system, settings.url, asyncio.run(_collect(system)))
    except (MachineError, EtcdError, FetchError, OSError) as error:
        print(error)
        return 1
    return 0


def send(system: System, join_url: str, summary: Summary) -> None:
    """Sign and send a summary. An older server that does not accept reports is no error."""
    try:
        number = joining.next_number(system, "reports")
    except OSError:  # the disk is full
        number = int(system.now() * 1000)
    body = cluster_state.dump(Report(joining.public_key(system), number, summary)).encode()
    headers = {join.KEY_SIGNATURE: joining.key_signature(system, cluster_state.message(body))}
    try:
        http.request("POST", join_url + cluster_state.PATH, headers, body, seconds=15).close()
    except FetchError as error:
        if error.status not in _NOT_SUPPORTED:
            raise


async def _collect(system: System) -> Summary:
    found = access.find(system, own_etcd=False)
    with contextlib.closing(Etcd(found.urls, found.context)) as etcd:
        health = await members.diagnose(system, etcd)
        if not health.quorum:
            return of_health(health)
        announced, _ = await etcd.entries(services.SERVICES)
        configured, _ = await etcd.entries(group.GROUPS)
        groups = of_groups(configured, await machines.up(etcd))
    return replace(of_health(health), services=of_services(announced), groups=groups)


def of_health(health: Health) -> Summary:
    """Return a summary with the members first, and then the clients that have a problem."""
    found = [
        Machine(
            one.name[:_MAX_NAME], one.role, None if one.problem == "unknown" else not one.problem
        )
        for one in health.machines
    ]
    found.sort(key=lambda one: (1 + bool(one.healthy) if one.role == "client" else 0, one.name))
    kept = found[: cluster_state.MAX_MACHINES]
    alarms = [alarm[: cluster_state.MAX_TEXT] for alarm in health.alarms]
    return Summary(health.quorum, kept, len(found) - len(kept), alarms[: cluster_state.MAX_ALARMS])


def of_services(entries: Mapping[str, Entry]) -> list[Service]:
    """Return the services in etcd's keys."""
    found = defaultdict(list)
    for name, instance in _instances(entries):
        found[name].append(instance)
    return [
        Service(name, len(found[name]), found[name][: cluster_state.MAX_INSTANCES])
        for name in sorted(found)[: cluster_state.MAX_SERVICES]
    ]


def _instances(entries: Mapping[str, Entry]) -> Iterator[tuple[str, Instance]]:
    """Yield the valid instances with the names of their services. Any user can write these keys."""
    for key in sorted(entries):
        name, _, rest = key.removeprefix(services.SERVICES).partition("/")
        machine, document = rest.partition(":")[0], entries[key].document
        try:
            address, port = ip_address(str(document.get("address"))), document.get("port")
        except ValueError:
            continue
        if services.NAME.fullmatch(name) and join.NAME.fullmatch(machine) and type(port) is int:
            host = f"[{address}]" if address.version == 6 else address
            yield name, Instance(machine, f"{host}:{port}"[:_MAX_NAME])


def of_groups(entries: Mapping[str, Entry], up: Mapping[str, Entry]) -> list[GroupState]:
    """Return the groups that have a configuration, first those that are stuck."""
    keys: dict[str, dict[str, Entry]] = defaultdict(dict)
    for key, entry in entries.items():
        keys[key.removeprefix(group.GROUPS).partition("/")[0]][key] = entry
    found = []
    for name in sorted(keys):
        if (one := group.parse(name, keys[name])).versions:
            now = rollout.progress(one, up)
            found.append(GroupState(name[:_MAX_NAME], one.newest, _sentence(now), not now.stopped))
    return sorted(found, key=lambda state: state.ok)[: cluster_state.MAX_GROUPS]


def _sentence(now: rollout.Progress) -> str:
    """Describe a group without the reasons of failures, which may quote the configuration."""
    total = len(now.versions)
    applied = f"on {len(now.applied)} of {total} machine{'' if total == 1 else 's'}"
    if now.down:
        applied += f"; {len(now.down)} more {'is' if len(now.down) == 1 else 'are'} down"
    if now.failed:
        return f"Stopped after it failed on {now.failed.machine[:_MAX_NAME]}; applied {applied}."
    if now.stopped:
        return f"Stopped after inconclusive results; applied {applied}."
    return f"Applied {applied}."


if __name__ == "__main__":
    sys.exit(main())
