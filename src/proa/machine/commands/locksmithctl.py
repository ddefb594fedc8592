"""``locksmithctl`` with the commands, output and exit codes of CoreOS.

It uses the same turns as `proactl reboot`, so that old scripts and new machines work together.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import Sequence

from proa.machine.cluster import access, joining, members
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.commands import sudo
from proa.machine.reboot import manager, turns
from proa.machine.reboot.lock import LOCKED_BY_HAND
from proa.machine.reboot.turns import STARTED, Place
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, system_from_environment
from proa.machine.system.tls import client_context
from proa.machine.update import settings

_COMMANDS = {
    "status": "get the cluster wide reboot lock status",
    "lock": "lock this machine or a given machine-id for reboot",
    "unlock": "unlock this machine or a given machine-id for reboot",
    "set-max": "set the maximum number of lock holders",
    "reboot": "reboot when it is this machine's turn",
    "send-need-reboot": "reboot as after an update",
    "help": "show a list of commands or help for one command",
}
_FLAGS = {
    "endpoint": "the members of etcd, separated by commas",
    "etcd-cafile": "the certificate of etcd's authority",
    "etcd-certfile": "the certificate of this machine",
    "etcd-keyfile": "the key of this machine",
    "group": "the group to use instead of this machine's own",
}


class _Failed(Exception):
    """A command failed. The message is the one of the original."""


def main(arguments: Sequence[str] | None = None, system: System | None = None) -> int:
    """Run a command; return the exit status."""
    parser = _parser()
    options = parser.parse_args(arguments)
    system = system or system_from_environment()
    if options.command not in _COMMANDS:
        print(f'locksmithctl: unknown subcommand: "{options.command}"', file=sys.stderr)
        print('Run "locksmithctl help" for usage.', file=sys.stderr)
        return 2
    if options.command == "help":
        parser.print_help()
        return 0
    try:
        if options.command in ("reboot", "send-need-reboot"):
            return _reboot(system, options.command)
        asyncio.run(_run(system, options))
    except PermissionError as error:
        # sudo does not pass on the variables LOCKSMITHCTL_….
        flags = [f"--{name}={getattr(options, name.replace('-', '_'))}" for name in _FLAGS]
        sudo.restart(system, "locksmithctl", [*flags, options.command, options.argument])
        print(f"Error initializing etcd client: {error}; {sudo.HINT}", file=sys.stderr)
        return 1
    except (MachineError, OSError, EtcdError) as error:
        print(f"Error initializing etcd client: {error}", file=sys.stderr)
        return 1
    except _Failed as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="locksmithctl",
        description="Manage the cluster wide reboot lock. `proactl reboot` can do more.",
        epilog="\n".join(f"  {name:<18}{text}" for name, text in _COMMANDS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    for name, text in _FLAGS.items():
        default = os.environ.get(f"LOCKSMITHCTL_{name.upper().replace('-', '_')}", "")
        parser.add_argument(f"-{name}", f"--{name}", default=default, help=text)
    parser.add_argument("command", nargs="?", default="help", metavar="COMMAND")
    parser.add_argument("argument", nargs="?", default="")
    return parser


def _reboot(system: System, command: str) -> int:
    if os.geteuid() != 0:
        print("Must be root to initiate reboot.\nRun it with sudo.", file=sys.stderr)
        return 1
    config = settings.read(system)
    if command == "reboot":
        print(manager.request(system, config, "locksmithctl"))
    else:
        print(manager.need_reboot(system, config))
    return 0


async def _run(system: System, options: argparse.Namespace) -> None:
    etcd, own_name = _connect(system, options)
    with contextlib.closing(etcd):
        await _act(system, options, etcd, own_name)


async def _act(system: System, options: argparse.Namespace, etcd: Etcd, own_name: str) -> None:
    group = options.group or settings.read(system).group
    name = options.argument or own_name
    most, holders = await _read(etcd, group)
    free = most - len(holders)
    if options.command == "status":
        print(f"Available: {free}\nMax: {most}")
        if holders:
            print("\nMACHINE ID", *holders, sep="\n")
    elif options.command == "set-max":
        if not (options.argument.isascii() and options.argument.isdigit()):
            raise _Failed(f"Invalid maximum value: {options.argument}")
        await etcd.put(f"{turns.scope(group)}max", options.argument)
        print(f"Old-Max: {most}\nMax: {options.argument}")
    elif options.command == "lock":
        if free <= 0:
            raise _Failed(f"Error locking: semaphore is at {free}")
        place = Place(name, group, since=int(time.time()), ticket=LOCKED_BY_HAND)
        if not await etcd.replace(STARTED + name, json.dumps(place.value), changed=0):
            raise _Failed("Error locking: holder exists")
        most, holders = await _read(etcd, group)
        if most < len(holders):  # another machine has started at the same moment
            await etcd.delete(STARTED + name)
            raise _Failed("Error locking: semaphore is at 0")
    elif name in holders:
        await etcd.delete(STARTED + name, holders[name].changed)
    else:
        raise _Failed("Error unlocking: holder does not exist")


async def _read(etcd: Etcd, group: str) -> tuple[int, dict[str, Place]]:
    """Return how many machines of a group may reboot, and those that do."""
    reboots, _ = await etcd.entries(turns.REBOOTS)
    machines, _ = await etcd.entries(members.MACHINES)
    started = [place for place in turns.places(reboots, STARTED) if place.group == group]
    return turns.limit(reboots, group, machines), {place.name: place for place in started}


def _connect(system: System, options: argparse.Namespace) -> tuple[Etcd, str]:
    """Return a client for etcd, and the name of this machine in the cluster."""
    if options.endpoint:
        needs_name = options.command in ("lock", "unlock") and not options.argument
        answer = joining.joined(system) if needs_name else None
        context = client_context(options.etcd_cafile, options.etcd_certfile, options.etcd_keyfile)
        name = answer.name if answer is not None else system.text("/etc/machine-id")
        return Etcd(options.endpoint.split(","), context), name
    etcd_access = access.find(system)
    return Etcd(etcd_access.urls, etcd_access.context), etcd_access.name


if __name__ == "__main__":
    sys.exit(main())
