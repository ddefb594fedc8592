"""Take a turn for the update of an application, in the same queue as reboots.

The file :data:`apps.TURN` exists from before the machine asks until it has given the turn back. So
the next run can return a turn after a power cut, and this machine does not reboot meanwhile.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from dataclasses import asdict, dataclass, replace

from proa.machine import apps
from proa.machine.cluster import access, joining
from proa.machine.cluster.etcd import Etcd
from proa.machine.reboot import gates, manager
from proa.machine.reboot.lock import EtcdLock, FleetLock, Lock, protect_workload
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running
from proa.machine.update.settings import Config
from proa.wire.apps import known_fields

_RETRY_SECONDS = 10.0
_LAST_COPY_SECONDS = 180.0
"""Enough for a copy that has just started. After that, other applications get their updates."""


@dataclass(frozen=True, kw_only=True)
class _Turn:
    """What this machine has asked for. The settings may have changed since."""

    ticket: str
    group: str
    fleet_lock: str
    """The URL of the server, or "" for the cluster."""


def take(system: System, config: Config, app: str, until: float) -> str:
    """Wait for the turn until a time. Return "" if the machine has it, or else what it waits for.

    Either way, and also after an error, :func:`release` must follow.
    """
    fleet_lock = config.fleet_lock if config.reboot_strategy == "fleet-lock" else ""
    turn = _Turn(ticket=secrets.token_hex(8), group=config.group, fleet_lock=fleet_lock)
    lock = _connect(system, turn) if fleet_lock or config.uses_etcd else None
    if lock is not None:
        system.files.replace(system.path(apps.TURN), json.dumps(asdict(turn)), 0o644)
    # A reboot has the same place in the queue. It checks for the file, and this checks after it.
    if gates.find(system, config) is not None or system.path(manager.PERMISSION).exists():
        system.files.remove(system.path(apps.TURN))
        return "this machine reboots first"
    return asyncio.run(_wait(system, config, lock, turn.ticket, app, until)) if lock else ""


async def _wait(
    system: System, config: Config, lock: Lock, ticket: str, app: str, until: float
) -> str:
    version = str(running(system).version)
    request = gates.Reboot(running=version, next=version, since=system.now(), app=app)
    while True:
        await protect_workload(lock, system)
        wait = await lock.take(request, ticket)
        if wait is None:
            return ""
        if wait.kind is gates.RebootWaitKind.LAST_COPY:
            until = min(until, system.now() + _LAST_COPY_SECONDS)
        if system.now() >= until or gates.find(system, config) is not None:
            return wait.reason
        await lock.wait(min(wait.seconds, _RETRY_SECONDS))


def release(system: System, config: Config) -> None:
    """Leave the queue or end the turn, if this machine has asked for one."""
    saved = gates.read(system, apps.TURN)
    if saved:
        turn = _Turn(**known_fields(_Turn, saved))
        if _is_still_used(system, config, turn):
            asyncio.run(_connect(system, turn).release(turn.ticket))
    system.files.remove(system.path(apps.TURN))


def _is_still_used(system: System, config: Config, turn: _Turn) -> bool:
    """Return False if the machine has left the server or cluster, which may never answer again."""
    if turn.fleet_lock:
        return turn.fleet_lock == config.fleet_lock
    try:
        access.find(system)
    except MachineError:
        return joining.read_settings(system) is not None
    return True


def _connect(system: System, turn: _Turn) -> Lock:
    if turn.fleet_lock:
        return FleetLock(turn.fleet_lock, turn.group, system.text("/etc/machine-id"), system)
    etcd_access = replace(access.find(system), member="")  # its etcd keeps running
    return EtcdLock(Etcd(etcd_access.urls, etcd_access.context), etcd_access, turn.group)
