"""``proactl reboot``: reboot machines without harming those that use them."""

from __future__ import annotations

import argparse
import json
import os
import socket
import time
from typing import TYPE_CHECKING

from proa.machine.commands import cluster
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

if TYPE_CHECKING:  # imported only by the commands that need them
    from collections.abc import Mapping, Sequence

    from proa.machine.cluster.etcd import Etcd, KeyValue
    from proa.machine.reboot.turns import Place

EPILOG = """\
Machines of a cluster reboot one after another. A machine keeps its turn until it is healthy again.

examples:
  sudo proactl reboot                     reboot this machine when it is its turn
  sudo proactl reboot --cancel            do not reboot it until the next update check
  sudo proactl reboot --group web         reboot all machines of a group, one after another
  proactl reboot status                   show which machines reboot or wait, and why
  sudo proactl reboot stop -m "Big sale"  stop the automatic reboots of the cluster
  sudo proactl reboot resume              allow them again
  sudo proactl reboot limit 10%           let a tenth of this machine's group reboot at a time
  sudo proactl reboot unlock web-2        continue without a machine that does not return

With --group, `stop`, `resume` and `limit` apply to a single group. `resume --group` also lets its
machines try failed versions again.

exit status: 0 success; 1 failure; 2 usage
"""


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``reboot`` to the command line of ``proactl``."""
    parser = commands.add_parser(
        "reboot",
        help="reboot machines without interrupting their services",
        description="Reboot this machine when it is its turn, or control the reboots of a cluster.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--cancel", action="store_true", help="do not reboot for now")
    parser.add_argument("--group", default="", help="reboot all machines of this group")
    parser.add_argument("--requested-by", default="", help=argparse.SUPPRESS)
    actions = parser.add_subparsers(metavar="ACTION", dest="action")
    status = actions.add_parser("status", help="show which machines reboot or wait, and why")
    stop = actions.add_parser("stop", help="stop automatic reboots")
    stop.add_argument("-m", "--message", default="", help="why")
    resume = actions.add_parser("resume", help="allow automatic reboots again")
    limit = actions.add_parser("limit", help="set how many machines may reboot at a time")
    limit.add_argument("limit", metavar="LIMIT", help="a number, or a percentage of the group")
    unlock = actions.add_parser("unlock", help="continue without a machine that does not return")
    unlock.add_argument("name", metavar="MACHINE")
    for action in (stop, resume, limit):
        action.add_argument("--group", default=argparse.SUPPRESS, help="only for this group")
    for action in (status, stop, resume, limit, unlock):
        action.add_argument(
            "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
        )


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl reboot``."""
    if options.cancel and (options.action or options.group):
        hint = "to stop the reboots of a group, run `proactl reboot stop --group GROUP`"
        raise MachineError(Code.USAGE, "--cancel is only for this machine", hint)
    if options.action is None and not options.group:
        return _reboot(system, options)
    actions = {
        None: _reboot_group,
        "status": _status,
        "stop": _stop,
        "resume": _resume,
        "limit": _limit,
        "unlock": _unlock,
    }
    act = actions[options.action]

    async def work(etcd: Etcd) -> int:
        from proa.machine.reboot import turns

        entries = (await etcd.entries(turns.REBOOTS))[0]
        document, text = await act(system, etcd, options, entries)
        print(json.dumps(document, indent=1) if options.json else text)
        return 0

    # Only the agent of a cluster reboots a whole group.
    return cluster.connected(system, work, own_etcd=options.action is not None)


def _reboot(system: System, options: argparse.Namespace) -> int:
    """Reboot this machine."""
    from proa.machine.reboot import manager
    from proa.machine.update import settings

    if options.cancel:
        manager.cancel(system)
        text = "cancelled; the next update check schedules the reboot for an update again"
    else:
        by = options.requested_by or _user()
        for_group = bool(options.requested_by)
        text = manager.request(system, settings.read(system), by, group=for_group)
    print(json.dumps({"message": text}) if options.json else text)
    return 0


def _user() -> str:
    return os.environ.get("SUDO_USER") or "root"


# --- The cluster --------------------------------------------------------------------------------

_Result = tuple[object, str]
"""What is printed with and without --json."""


async def _reboot_group(
    system: System, etcd: Etcd, options: argparse.Namespace, entries: Mapping[str, KeyValue]
) -> _Result:
    from proa.machine.cluster import group_reboot

    by = f"{_user()}@{socket.gethostname()}"
    await group_reboot.request(system, etcd, options.group, by)
    text = f"the machines of {options.group} reboot in turn; see `proactl reboot status`"
    return {"group": options.group, "by": by}, text


async def _status(
    _: System, etcd: Etcd, options: argparse.Namespace, entries: Mapping[str, KeyValue]
) -> _Result:
    from proa.machine.reboot import turns

    notices = turns.notices(entries)
    kinds = {"rebooting": turns.STARTED, "waiting": turns.QUEUE, "blocked": turns.BLOCKED}
    places = [
        (kind, place) for kind, prefix in kinds.items() for place in turns.places(entries, prefix)
    ]
    machines = [{"name": place.name, "state": kind, **place.value} for kind, place in places]
    width = max((len(place.name) for _, place in places), default=0)
    lines = [_line(kind, place, width, notices, time.time()) for kind, place in places]
    text = "\n".join([*notices, *lines]) or "no machine is rebooting or waiting for its turn"
    return {"notices": notices, "machines": machines}, text


def _line(kind: str, place: Place, width: int, notices: Sequence[str], now: float) -> str:
    versions = f"{place.running} → {place.next}" if place.next != place.running else place.running
    state = "waiting" if kind == "blocked" else kind
    if place.app:
        state = f"updating {place.app}" if kind == "rebooting" else f"waiting to update {place.app}"
    if place.problem and not any(place.problem in notice for notice in notices):
        state += f": {place.problem}"
    details = [f"{max(0, int((now - place.since) / 60))} min"]
    if place.by:
        details.append(f"requested by {place.by}")
    return f"{place.name:<{width}}  {place.group}  {versions}  {state} ({', '.join(details)})"


async def _stop(
    _: System, etcd: Etcd, options: argparse.Namespace, entries: Mapping[str, KeyValue]
) -> _Result:
    from proa.machine.reboot import turns

    value = {"reason": options.message, "by": _user(), "time": int(time.time())}
    await etcd.put(turns.scope(options.group) + "stopped", json.dumps(value))
    whose = options.group or "the cluster"
    command = "proactl reboot resume" + (f" --group {options.group}" if options.group else "")
    text = f"automatic reboots of {whose} are stopped; to resume them, run `{command}`"
    rebooting = [place.name for place in turns.places(entries, turns.STARTED)]
    if rebooting:
        text += f"; already rebooting: {', '.join(rebooting)}"
    return {"stopped": options.group, "rebooting": rebooting}, text


async def _resume(
    _: System, etcd: Etcd, options: argparse.Namespace, entries: Mapping[str, KeyValue]
) -> _Result:
    from proa.machine.reboot import turns

    scope = turns.scope(options.group)
    prefixes = tuple(scope + name for name in ("stopped", "failed/", "inconclusive/"))
    removed = [key for key in entries if key.startswith(prefixes)]
    for key in removed:
        await etcd.delete(key)
    whose = options.group or "the cluster"
    text = f"the machines of {whose} reboot again" if removed else f"{whose} was not stopped"
    return {"resumed": options.group}, text


async def _limit(
    system: System, etcd: Etcd, options: argparse.Namespace, entries: Mapping[str, KeyValue]
) -> _Result:
    from proa.machine.reboot import turns
    from proa.machine.update import settings

    if not turns.is_limit(options.limit):
        message = f"{options.limit} is not a number or a percentage up to 100"
        raise MachineError(Code.USAGE, message, "examples: `proactl reboot limit 2`, `limit 10%`")
    group = options.group or settings.read(system).group
    await etcd.put(f"{turns.scope(group)}max", options.limit)
    text = f"{options.limit} of the machines of {group} may reboot at a time"
    return {"group": group, "limit": options.limit}, text


async def _unlock(
    _: System, etcd: Etcd, options: argparse.Namespace, entries: Mapping[str, KeyValue]
) -> _Result:
    from proa.machine.reboot import turns

    started = turns.places(entries, turns.STARTED)
    place = next((place for place in started if place.name == options.name), None)
    if place is None:
        raise MachineError(
            Code.UNEXPECTED, f"{options.name} is not rebooting", "see `proactl reboot status`"
        )
    if not await etcd.delete(place.key, place.changed):
        raise MachineError(Code.BUSY, f"{place.name} has just changed its state", "try again")
    return {"unlocked": place.name}, f"other machines no longer wait for {place.name}"
