"""Wait until the machine may reboot, and reboot it: the program of ``proa-reboot.service``.

It runs while a reboot is pending. It waits for a reboot window, users, the other machines of the
cluster, and the owner's programs, in this order. After the reboot, it runs again until this machine
is healthy, and then lets other machines reboot.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from dataclasses import asdict, dataclass, replace

from proa.machine.cluster import access, joining
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.health import checks, observe
from proa.machine.reboot import gates, manager
from proa.machine.reboot.gates import Reboot, Wait
from proa.machine.reboot.lock import EtcdLock, Failure, FleetLock, Lock
from proa.machine.system.errors import FetchError, MachineError
from proa.machine.system.machine import System, running, system_from_environment
from proa.machine.update import progress, settings
from proa.machine.update.server import Server
from proa.machine.update.settings import Config
from proa.machine.update.state import Store
from proa.machine.update.trial import Trial
from proa.wire import health

HOOKS = "/etc/proa/pre-reboot.d"
_HOOK_SECONDS = 300
_RETRY_SECONDS = 10.0
_CHECK_SECONDS = 600.0
"""An update check that is older than this is repeated before the reboot."""
_STOP_SECONDS = 600.0


@dataclass(frozen=True)
class Permission:
    """What this machine asks other machines for. It is saved before that, until it is returned.

    ``ticket`` is a random text by which the machine recognizes its permission. ``next`` is the
    version that it reboots into, and ``boot`` the boot in which it has asked. The settings may have
    changed since.
    """

    strategy: str
    ticket: str
    next: str
    boot: str
    group: str
    fleet_lock: str


def main() -> int:
    """Reboot the machine, or return its permission after that."""
    asyncio.run(_run(system_from_environment()))
    return 0


async def _run(system: System) -> None:
    service, shown = Service(system), ""
    while True:
        wait = await service.step()
        if wait is None:
            if gates.find(system, settings.read(system)) is None:
                return
            continue  # a reboot was requested meanwhile
        if wait.reason != shown:
            print(wait.reason, flush=True)
            shown = wait.reason
        await service.wait(wait.seconds)


class Service:
    """Takes one step after another until there is nothing left to do."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._lock: Lock | None = None
        self._checked = 0.0

    async def step(self) -> Wait | None:
        """Take a step, and return what to wait for before the next one, or None at the end."""
        try:
            wait = await self._step(settings.read(self._system))
        except (EtcdError, FetchError) as error:
            wait = Wait(f"cannot ask other machines: {error}", _RETRY_SECONDS)
        except MachineError as error:
            wait = Wait(error.message, _RETRY_SECONDS)
        except OSError as error:
            where = f"{error.filename}: " if error.filename else ""
            wait = Wait(f"{where}{error.strerror or error}", _RETRY_SECONDS)
        if wait is None or wait.reason != progress.reboot_waits_for(self._system):
            gates.show(self._system, wait)
            await asyncio.to_thread(self._report)
        return wait

    async def _step(self, config: Config) -> Wait | None:
        system = self._system
        await self._forget_old_lock(config)
        pending = gates.find(system, config)
        # If this machine is not healthy, a reboot may help, and it still has its permission.
        if (problem := await self._return(config)) and pending is None:
            return Wait(f"other machines wait until this one is healthy: {problem}")
        if pending is None:
            await self._leave(config)
            return None
        if wait := gates.obstacle(system, config, pending):
            await self._leave(config)
            return wait
        if self._is_old(pending):
            # Otherwise, a newer version could need a second reboot soon.
            self._checked = system.now()
            await asyncio.to_thread(system.run, ["systemctl", "start", "proa-update"], 3600)
            return Wait("checking for a newer version", 0)
        if progress.read(system).operation != "idle":
            await self._leave(config)
            return Wait("an update is being installed")
        if wait := await self._ask(config, pending):
            return wait
        if problem := await asyncio.to_thread(_run_hooks, system):
            await self._leave(config)
            return Wait(problem, 60)
        # The programs may have taken minutes.
        if gates.find(system, config) != pending or gates.obstacle(system, config, pending):
            return Wait("checking again", 0)
        if wait := await self._ask(config, pending):
            return wait
        gates.show(system, None)
        quietly = config.quiet and not pending.by
        problem = await asyncio.to_thread(self._reboot, pending, quietly)
        await self._leave(config)
        return Wait(problem)

    def _reboot(self, pending: Reboot, quietly: bool) -> str:
        """Reboot now, or return why that is not possible."""
        try:
            with progress.lock(self._system):  # so that no update begins now
                if manager.now(self._system, quietly=quietly):
                    print(f"starting {pending.next}", flush=True)
                    self._system.sleep(_STOP_SECONDS)
        except MachineError as error:
            return error.message
        return "systemd does not reboot the machine"

    def _report(self) -> None:
        """Tell the update server what the reboot waits for, and whether the last one has failed."""
        system, config = self._system, settings.read(self._system)
        if config.server != settings.DISABLED:
            Server(system, config, running(system)).report(Store(system))

    def _is_old(self, pending: Reboot) -> bool:
        """Return whether the last update check was long ago."""
        check = Store(self._system).load().check
        last = max(self._checked, check.time if check is not None else 0)
        return not pending.by and abs(self._system.now() - last) > _CHECK_SECONDS

    # --- The permission ---

    def _permission(self) -> Permission | None:
        saved = gates.read(self._system, manager.PERMISSION)
        names = Permission.__match_args__
        return Permission(*(str(saved.get(name, "")) for name in names)) if saved else None

    async def _forget_old_lock(self, config: Config) -> None:
        """Return a permission from a server or cluster that this machine does not use any more."""
        saved = self._permission()
        if saved is None:
            return
        used = saved.strategy == config.reboot_strategy
        if saved.strategy == "etcd-lock":
            # In a cluster, an operator's request takes turns with any strategy.
            used = joining.read_settings(self._system) is not None or (
                used and access.has_own_etcd(self._system)
            )
        if not used:
            with contextlib.suppress(EtcdError, FetchError, MachineError):
                await self._give_back(saved, config)
            self._system.path(manager.PERMISSION).unlink(missing_ok=True)

    async def _ask(self, config: Config, pending: Reboot) -> Wait | None:
        """Ask the other machines for permission, if this machine needs one."""
        system, strategy = self._system, config.reboot_strategy
        # Operators also use this to reboot one machine of a cluster after another.
        clustered = joining.read_settings(system) is not None
        if pending.by and strategy != "fleet-lock" and clustered:
            strategy = "etcd-lock"
        saved = self._permission()
        strategy = saved.strategy if saved else strategy
        self._lock = connect(system, config, strategy, self._lock)
        if self._lock is None:
            return None
        ticket, lock = secrets.token_hex(8), (config.group, config.fleet_lock)
        new = Permission(strategy, ticket, pending.next, system.boot_id, *lock)
        permission = replace(saved or new, next=pending.next)
        if permission != saved:
            content = json.dumps(asdict(permission)).encode()
            system.files.replace(system.path(manager.PERMISSION), content, 0o600)
        # After a reboot, an unhealthy machine keeps its permission.
        earlier = permission.boot != system.boot_id
        return await self._lock.take(pending, permission.ticket, keep=earlier)

    async def _return(self, config: Config) -> str:
        """Return the permission for the last reboot, or why this machine has to keep it."""
        saved = self._permission()
        if saved is None or saved.boot == self._system.boot_id:
            return ""
        lock = self._connect(saved, config)
        if lock and (failure := _failure(self._system, saved.next)):
            await lock.report(failure)
        if problem := await asyncio.to_thread(_problem, self._system):
            if lock:
                await lock.explain(saved.ticket, problem)
            return problem
        await asyncio.to_thread(self._report)
        await self._give_back(saved, config)
        return ""

    async def _leave(self, config: Config) -> None:
        """Let other machines go first, unless this one has to keep its permission."""
        saved = self._permission()
        if saved is not None and saved.boot == self._system.boot_id:
            await self._give_back(saved, config)

    async def _give_back(self, saved: Permission, config: Config) -> None:
        if lock := self._connect(saved, config):
            await lock.give_back(saved.ticket)
        self._system.path(manager.PERMISSION).unlink()

    def _connect(self, saved: Permission, config: Config) -> Lock | None:
        """Return what has given a permission."""
        then = replace(config, group=saved.group, fleet_lock=saved.fleet_lock)
        self._lock = connect(self._system, then, saved.strategy, self._lock)
        return self._lock

    async def wait(self, seconds: float) -> None:
        """Wait until this machine may have its turn, for at most ``seconds``."""
        if self._lock is None or self._permission() is None:
            await asyncio.sleep(seconds)
            return
        try:
            await self._lock.wait(seconds)
        except EtcdError:
            await asyncio.sleep(_RETRY_SECONDS)


def connect(system: System, config: Config, strategy: str, lock: Lock | None = None) -> Lock | None:
    """Return what gives the permission for a strategy, or None if it needs none.

    An existing ``lock`` gets the current members and certificate. Raises :class:`MachineError` if
    the machine is in no cluster.
    """
    if strategy == "fleet-lock":
        return FleetLock(config.fleet_lock, config.group, system.text("/etc/machine-id"))
    if strategy != "etcd-lock":
        return None
    found = access.find(system)
    if not isinstance(lock, EtcdLock):
        lock = EtcdLock(Etcd(found.urls, found.context), found, config.group)
    lock.update(found, config.group)
    return lock


def _run_hooks(system: System) -> str:
    """Run the owner's programs, and return why one of them prevents the reboot, or ""."""
    results = checks.run_programs(system, (HOOKS,), _HOOK_SECONDS)
    return next((problem for _, problem in results if problem), "")


def _problem(system: System) -> str:
    """Return why this machine is not healthy, or ""."""
    if Trial(system).phase.uncommitted:
        return "its version is on trial"
    return health.listed(health.judge(None, observe.condition(system)).worse)


def _failure(system: System, version: str) -> Failure | None:
    """Return why the version of the last reboot was rolled back, or None if it was not."""
    avoided = Store(system).load().failed.get(version)
    if avoided is None or version == str(running(system).version):
        return None
    return Failure(version, avoided.reason)
