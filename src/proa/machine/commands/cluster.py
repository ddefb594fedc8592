"""``proactl cluster``: show and change the cluster that this machine belongs to."""

from __future__ import annotations

import argparse
import functools
import json
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from proa.machine.system import etcd_settings, kubernetes
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, size_words

if TYPE_CHECKING:  # imported only by the commands that need them
    from collections.abc import Callable, Coroutine

    from proa.machine.cluster.etcd import Etcd
    from proa.machine.cluster.members import Health, MachineHealth

EPILOG = """\
examples:
  proactl cluster status           show the machines, the leader and what is wrong
  proactl cluster resize 3         let other machines become members until there are three
  proactl cluster remove web-2     remove a machine that will not come back, so that another one
                                   replaces it now instead of after ten minutes
  proactl cluster restore          continue with this member's data after most members were lost
  etcdctl put greeting hello       store a value for all machines
  curl http://127.0.0.1:2379/v2/keys/greeting -XPUT -d value=hello

exit status: 0 success; 1 failure, or this machine is in no cluster; 3 a member has a problem; 4
nothing can be stored, because most members do not answer
"""

DEGRADED = 3
NO_QUORUM = 4
_ANSWER_SECONDS = 5.0
"""Longer than the election of a leader."""
_NO_QUORUM_HINT = (
    "start the other members or repair the network; if they are lost for good, "
    "run `sudo proactl cluster restore` on a remaining member"
)


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``cluster`` to the command line of ``proactl``."""
    parser = commands.add_parser(
        "cluster",
        help="show and change the cluster of this machine",
        description="Show and change the cluster that this machine belongs to.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    actions.add_parser("status", help="show the machines and what is wrong")
    resize = actions.add_parser("resize", help="set the number of members")
    resize.add_argument("size", type=int, choices=(1, 3, 5, 7, 9), help="1, 3, 5, 7 or 9")
    remove = actions.add_parser("remove", help="remove a machine that will not come back")
    remove.add_argument("name", help="its name, as `proactl cluster status` shows it")
    restore = actions.add_parser(
        "restore", help="continue after most members were lost, or restore a snapshot"
    )
    restore.add_argument(
        "snapshot", metavar="SNAPSHOT", nargs="?", type=Path, help="a file with earlier data"
    )
    restore.add_argument(
        "--yes", action="store_true", help="confirm that all other members are removed"
    )
    for action in actions.choices.values():
        action.add_argument(
            "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
        )


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl cluster ACTION``."""
    actions: dict[str, Callable[..., Coroutine[Any, Any, int]]] = {
        "status": functools.partial(_status, system),
        "resize": _resize,
        "remove": _remove,
        "restore": functools.partial(_restore, system),
    }
    act = actions[options.action]
    quorum = options.action not in ("status", "restore")
    if quorum and kubernetes.is_installed(system):
        _change_kubernetes(system, options)
    return connected(system, lambda etcd: act(etcd, options), quorum=quorum)


def _change_kubernetes(system: System, options: argparse.Namespace) -> None:
    """Make the same change there. Its control planes do not trust the cluster's etcd."""
    from proa.machine.kubernetes import admin

    if options.action == "resize":
        admin.resize(system, options.size)
    else:
        admin.remove(system, options.name)


def connected(
    system: System,
    work: Callable[[Etcd], Coroutine[Any, Any, int]],
    *,
    own_etcd: bool = False,
    quorum: bool = True,
) -> int:
    """Call ``work`` with a client for this machine's cluster, and return its result.

    With ``own_etcd``, this may also be an etcd that the owner has set up with ``coreos.etcd2``.
    If the work needs a ``quorum`` and there is none, this fails within seconds.
    """
    import asyncio

    from proa.machine.cluster import access, joining
    from proa.machine.cluster.etcd import Etcd, EtcdError, NoGateway, Unavailable

    if joining.read_settings(system) is not None and joining.joined(system) is None:
        raise MachineError(Code.UNEXPECTED, _agent_status(system) or "not in the cluster yet")
    etcd_access = access.find(system, own_etcd=own_etcd)

    async def connect() -> int:
        etcd = Etcd(etcd_access.urls, etcd_access.context)
        try:
            if quorum:
                await etcd.choose(_ANSWER_SECONDS)
        except Unavailable as error:
            if isinstance(error, NoGateway) or error.is_tls_error:  # the members do answer
                raise
            message = f"no quorum: most members of etcd do not answer ({error})"
            hint = _NO_QUORUM_HINT if joining.joined(system) else "check the members of your etcd"
            raise MachineError(Code.UNEXPECTED, message, hint) from None
        return await work(etcd)

    try:
        return asyncio.run(connect())
    except EtcdError as error:
        raise MachineError(Code.UNEXPECTED, f"etcd: {error}") from None


def _agent_status(system: System) -> str:
    result = system.run(["systemctl", "show", "-P", "StatusText", "proa-cluster.service"], 60)
    return result.output.strip() if result.code == 0 else ""


async def _status(system: System, etcd: Etcd, options: argparse.Namespace) -> int:
    from proa.machine.cluster import members

    health = await members.diagnose(system, etcd)
    shared = _shared_ports(system)
    if options.json:
        print(json.dumps({**health.as_json(), "shared": shared}, indent=1))
    else:
        print(as_text(health, time.time()))
        for port in shared:
            where, clients = (", ".join(port[key]) for key in ("machines", "apps"))
            print(f"{port['name']}:{port['port']}  on {where}, shared with {clients}")
    if not health.quorum:
        return NO_QUORUM
    problems = [
        machine for machine in health.machines if machine.problem and machine.role != "client"
    ]
    return DEGRADED if health.alarms or problems else 0


def _shared_ports(system: System) -> list[dict[str, Any]]:
    """Return the ports that applications share. They need no quorum."""
    from proa.machine.apps import copies
    from proa.machine.fleet import share_routes, store
    from proa.wire.fleet_map import service_name

    try:
        known = copies.current_map(system)
    except PermissionError:  # only root can read the applications
        known = store.read(system)
    ports: dict[tuple[str, int], dict[str, Any]] = {}
    for app, by_machine in share_routes.providers(known, store.own_name(system)).items():
        for machine, copy in by_machine.items():
            for share in copy.shares:
                new = {"name": service_name(app), "port": share.port, "apps": share.apps}
                port = ports.setdefault((app, share.port), {**new, "machines": []})
                port["machines"].append(machine)
    return list(ports.values())


async def _resize(etcd: Etcd, options: argparse.Namespace) -> int:
    from proa.machine.cluster import members

    now = len(await members.listed(etcd))
    await members.resize(etcd, options.size)
    if options.json:
        print(json.dumps({"size": options.size, "members": now}))
    elif now < options.size:
        print(f"{options.size - now} more machines will become members, one after another.")
    elif now > options.size:
        print(f"There are {now} members: remove some with `proactl cluster remove`.")
    else:
        print(f"There are {now} members.")
    return 0


async def _remove(etcd: Etcd, options: argparse.Namespace) -> int:
    from proa.machine.cluster import machines, members

    member_ids = {member.name: member.id for member in await members.listed(etcd)}
    is_member = options.name in member_ids
    if is_member:
        await members.remove(etcd, member_ids[options.name])
    if not await machines.forget(etcd, options.name, reboots=True) and not is_member:
        hint = "see `proactl cluster status`"
        raise MachineError(Code.UNEXPECTED, f"there is no member or client {options.name}", hint)
    if options.json:
        print(json.dumps({"removed": options.name}))
    else:
        print(f"{options.name} is no longer {'a member' if is_member else 'in the cluster'}.")
    return 0


async def _restore(system: System, etcd: Etcd, options: argparse.Namespace) -> int:
    from proa.machine.cluster import joining, members, storage
    from proa.machine.cluster.etcd import EtcdError

    answer = joining.joined(system)
    if answer is None or not etcd_settings.is_member(system):
        raise MachineError(Code.UNEXPECTED, "this machine is no member", "run this on a member")
    if options.snapshot and not options.snapshot.is_file():
        hint = f"there are daily ones in {storage.SNAPSHOTS}"
        raise MachineError(Code.UNEXPECTED, f"{options.snapshot}: no such file", hint)
    etcd.use([etcd_settings.client_url(answer.address)])
    try:
        works = (await members.health(etcd)).quorum
    except EtcdError:  # after a reboot, etcd answers nothing until it finds the others
        works = False
    if works and not options.snapshot:
        hint = f"to restore earlier data, name a snapshot from {storage.SNAPSHOTS}"
        raise MachineError(Code.UNEXPECTED, "the cluster works and needs no restore", hint)
    if not options.yes:
        message = "this removes all other members"
        if options.snapshot:
            message += ", and all changes since the snapshot"
        hint = "add --yes; never start lost members again without deleting /var/lib/proa/cluster"
        raise MachineError(Code.USAGE, message, hint)
    variables = storage.unpack(system, answer, options.snapshot) if options.snapshot else None
    if works:
        await _remove_others(etcd, answer.name)
    storage.start_alone(system, variables)
    try:
        await etcd.call("/v3/kv/range", {"key": "AA=="}, seconds=60)
        members.prepare_start(system)
        for member in await members.listed(etcd):  # before 3.5.25, etcd may keep a learner
            if member.learner:
                await members.remove(etcd, member.id)
    finally:
        members.systemctl(system, "start", "proa-cluster.service")
    if options.json:
        print(json.dumps({"member": answer.name}))
    else:
        print(f"{answer.name} is the only member now. Other machines become members soon.")
        if kubernetes.is_enabled(system):
            print("Kubernetes has its own data: see `sudo proactl kubernetes status`.")
    return 0


async def _remove_others(etcd: Etcd, name: str) -> None:
    """Remove all members but ``name``. The cluster stays at size 1."""
    from proa.machine.cluster import members

    before = await members.listed(etcd)
    await members.resize(etcd, 1)
    try:
        await members.remove_others(etcd, name)
    except BaseException:
        await members.resize(etcd, len(before))
        raise


def as_text(health: Health, now: float) -> str:
    """Return what `proactl cluster status` prints."""
    members = [machine for machine in health.machines if machine.role in ("leader", "member")]
    leader = next((member for member in members if member.role == "leader"), None)
    unwell = sum(1 for member in members if member.problem)
    if not health.quorum:
        state = "no quorum: nothing can be stored until more members answer"
    elif unwell:
        state = f"{unwell} not healthy"
    else:
        state = "healthy"
    words = [f"{len(members)} member{'s' if len(members) > 1 else ''}", state]
    if learners := sum(1 for machine in health.machines if machine.role == "learner"):
        words.append(f"{learners} more copying the data")
    if leader is not None:
        words += [f"leader {leader.name}", f"etcd {leader.etcd}", size_words(leader.size)]
    lines = [", ".join(words), *(f"alarm: {alarm}" for alarm in health.alarms)]
    width = max(len(machine.name) for machine in health.machines)
    lines += [_line(machine, width, now) for machine in health.machines]
    lost = [machine.name for machine in health.machines if machine.answers is False]
    if not health.quorum:
        lines.append(_NO_QUORUM_HINT)
    elif lost:
        lines.append(f"if {lost[0]} is lost for good, run `sudo proactl cluster remove {lost[0]}`")
    return "\n".join(lines)


def _line(machine: MachineHealth, width: int, now: float) -> str:
    answered = f"{machine.milliseconds} ms" if machine.milliseconds is not None else ""
    words = [
        f"{machine.name:<{width}}",
        f"{machine.role:<7}",
        machine.problem or "healthy",
        f"{answered:>6}",
    ]
    if machine.certificate_renewal is not None:
        hours = max(0, round((machine.certificate_renewal - now) / 3600))
        words.append(f"certificate renews in {hours} h")
    return "  ".join(words).rstrip()
