"""Wait until the machine may reboot, and reboot it: the program of ``proa-reboot.service``.

It runs while a reboot is pending. It waits for the scripts of the first boot, a reboot window,
users, scheduled jobs, the other machines of the cluster, and the owner's programs, in this order.
After the reboot, it reports the verdict, waits until nothing is worse than before, runs the
programs in post-reboot.d, and then lets others reboot.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import sys
from dataclasses import asdict, dataclass, replace
from functools import partial

from proa.machine.apps import health_keys
from proa.machine.apps.schedule import locks as job_locks
from proa.machine.cluster import access, joining
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.health import observe
from proa.machine.reboot import blocks, gates, hooks, manager, quiet
from proa.machine.reboot.gates import Reboot, Wait
from proa.machine.reboot.lock import EtcdLock, FleetLock, Lock, protect_workload
from proa.machine.system import CONFIG_TRIAL, FetchError, etcd_settings
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running, system_from_environment
from proa.machine.update import progress, settings, start
from proa.machine.update.arguments import Arguments
from proa.machine.update.server import Server
from proa.machine.update.settings import Config
from proa.machine.update.state import Store
from proa.machine.update.trial import Phase, Trial
from proa.wire import findings, health
from proa.wire.findings import Condition, State

_RETRY_SECONDS = 10.0
_CHECK_SECONDS = 600.0
"""An update check that is older than this is repeated before the machine asks for its turn."""
_SPARE_SECONDS = 300.0
_STOP_SECONDS = 600.0
_ARGUMENTS_ON_TRIAL = "new kernel arguments are on trial"


@dataclass(frozen=True)
class Permission:
    """What this machine asks other machines for. It is saved before that, until it is returned.

    ``ticket`` is a random text by which the machine recognizes its permission. ``next`` is the
    version that it reboots into, and ``boot`` the boot in which it has asked. The settings may have
    changed since. ``before`` is the condition of the machine before the reboot, as JSON.
    """

    strategy: str
    ticket: str
    next: str
    boot: str
    group: str
    fleet_lock: str
    before: str = ""


def main() -> int:
    """Reboot the machine, or return its permission after that.

    With the argument ``spare``, only wait until the cluster can spare this machine.
    """
    system = system_from_environment()
    spare = sys.argv[1:] == ["spare"]
    asyncio.run(blocks.wait_until_spared(system, _SPARE_SECONDS) if spare else _run(system))
    return 0


async def _run(system: System) -> None:
    _disarm(system)  # an earlier run may have been cancelled at the last moment
    service = Service(system)
    shown = ""
    while True:
        wait = await service.step()
        if wait is None:
            if gates.find(system, settings.read(system)) is None:
                return
            continue  # a reboot was requested meanwhile
        if wait.reason not in (shown, ""):
            print(wait.reason, flush=True)
            shown = wait.reason
        await service.wait(wait.seconds)


class Service:
    """Takes one step after another until there is nothing left to do."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._lock: Lock | None = None
        self._checked = 0.0
        self._request = ""
        self._recorded: Condition = {}
        self._server_block: str | None = None
        self._not_quiet: Reboot | None = None
        """The reboot for which the preparation of a quiet update has failed."""
        self._jobs = job_locks.Pause(system)

    async def step(self) -> Wait | None:
        """Take a step, and return what to wait for before the next one, or None at the end."""
        self._request = self._system.text(gates.REQUEST)
        try:
            wait = await self._step(settings.read(self._system))
        except (EtcdError, FetchError) as error:
            wait = Wait(f"cannot ask other machines: {error}", _RETRY_SECONDS)
        except MachineError as error:
            wait = Wait(error.message, _RETRY_SECONDS)
        except OSError as error:
            where = f"{error.filename}: " if error.filename else ""
            wait = Wait(f"{where}{error.strerror or error}", _RETRY_SECONDS)
        if wait is None or wait.reason != self._jobs.reason:
            self._jobs.end()
        if wait is None or wait.reason != progress.reboot_waits_for(self._system):
            gates.show(self._system, wait if wait and wait.reason else None)
            await asyncio.to_thread(self._report)
        return wait

    async def _step(self, config: Config) -> Wait | None:
        system = self._system
        await self._forget_old_lock(config)
        unreported = await self._report_verdict(config)
        blocked = await self._follow_group(config)
        pending = gates.find(system, config)
        # If this machine is not healthy, a reboot may help, and it still has its permission.
        if (problem := await self._release_after_reboot(config)) and pending is None:
            others = "other machines wait until this one is healthy: " if self._permission() else ""
            return Wait(f"{others}{problem}", 5)
        if pending is None:
            if problem := await self._cancel_turn(config):
                return Wait(problem)
            return Wait("") if unreported or blocked else None
        if wait := _wait_for_boot(system, pending) or gates.blocker(system, config, pending):
            await self._cancel_turn(config)
            return wait
        # Otherwise, a newer version could need a second reboot soon.
        if not pending.by and await self._check_again(pending, _CHECK_SECONDS):
            return Wait("checking for a newer version", 0)
        await asyncio.to_thread(progress.wait_for_check, system)
        if progress.read(system).operation != "idle":
            await self._cancel_turn(config)
            return Wait("an update is being installed")
        if system.path(CONFIG_TRIAL).exists() and pending.waits_for_trial:
            await self._cancel_turn(config)
            return gates.ON_TRIAL
        if pending.waits_for_trial and (reason := self._jobs.begin()):
            await self._cancel_turn(config)
            return Wait(reason, 5)
        if wait := await self._ask_for_turn(config, pending):
            return wait
        await self._check_again(pending, 0)  # the version may have been withdrawn meanwhile
        if gates.find(system, config) != pending:
            return Wait("checking again", 0)
        # Before the owner's programs, which may stop the workload.
        before = await asyncio.to_thread(self._record)
        if (saved := self._permission()) and saved.boot == system.boot_id:
            self._save(replace(saved, before=findings.dump(before)))
        quietly = config.quiet and pending.is_update and self._may_be_quiet(pending)
        run_hooks = partial(hooks.before, system, config.hook_timeout, is_quiet=quietly)
        if problem := await asyncio.to_thread(run_hooks):
            await self._cancel_turn(config)
            return Wait(problem, 60)
        # The programs may have taken minutes.
        if gates.find(system, config) != pending or gates.blocker(system, config, pending):
            return Wait("checking again", 0)
        if wait := await self._ask_for_turn(config, pending):
            return wait
        gates.show(system, None)
        problem = await asyncio.to_thread(self._reboot, pending, before, quietly)
        if quietly and self._not_quiet == pending:  # the programs must prepare a real reboot
            return Wait("preparing a reboot instead of a quiet update", 0)
        await self._cancel_turn(config)
        return Wait(problem)

    def _may_be_quiet(self, pending: Reboot) -> bool:
        if self._not_quiet != pending and (problem := quiet.blocker(self._system)):
            print(f"a quiet update is not possible: {problem}", flush=True)
            self._not_quiet = pending
        return self._not_quiet != pending

    def _record(self) -> Condition:
        """Return this machine's condition, with what an earlier attempt to reboot has stopped."""
        stopped = (State.STOPPED, State.FINISHED)
        self._recorded = {
            part: self._recorded.get(part, finding) if finding.state in stopped else finding
            for part, finding in observe.condition(self._system).items()
        }
        return self._recorded

    def _reboot(self, pending: Reboot, before: Condition, quietly: bool) -> str:
        """Reboot now, or return why that is not possible."""
        system = self._system
        try:
            with progress.lock(system):  # so that no update begins now
                if gates.find(system, settings.read(system)) != pending:
                    return "an update check has changed the version to start"
                try:
                    if pending.next != pending.running:
                        check = Store(system).load().check
                        start.arm(system, before, reachable=check is not None and not check.code)
                    elif pending.arguments:
                        start.arm_arguments(system, before, partial(print, flush=True))
                    else:
                        start.record_plain_reboot(system, before)
                    if quietly and not manager.prepare_quiet_update(system):
                        self._not_quiet = pending
                    elif manager.begin(system, is_quiet=quietly):
                        print(f"starting {pending.next}", flush=True)
                        system.sleep(_STOP_SECONDS)
                finally:
                    _disarm(system)
        except MachineError as error:
            return error.message
        except OSError as error:
            return f"cannot prepare the reboot: {error.strerror}"
        return "systemd does not reboot the machine"

    def _report(self) -> None:
        """Report to the server what the reboot waits for, and the verdict on the last one."""
        system = self._system
        config = settings.read(self._system)
        if config.server != settings.DISABLED:
            self._server_block = Server(system, config, running(system)).report(Store(system))

    async def _check_again(self, pending: Reboot, seconds: float) -> bool:
        """Check for updates if the last check is older than ``seconds``; return whether it was."""
        system = self._system
        check = Store(system).load().check
        last = max(self._checked, check.time if check is not None else 0)
        if pending.next == pending.running or abs(system.now() - last) < seconds:
            return False
        await asyncio.to_thread(system.run, ["systemctl", "start", "proa-update"], 3600)
        self._checked = system.now()
        return True

    # --- Verdicts ---

    async def _report_verdict(self, config: Config) -> bool:
        """Report the verdict of the last trial; return whether this has to be repeated."""
        store = Store(self._system)
        outcome = store.load().outcome
        if outcome is None:
            return False
        is_new = abs(self._system.now() - outcome.time) < _CHECK_SECONDS
        if store.load().events and (is_new or not outcome.shared):
            await asyncio.to_thread(self._report)
        if not outcome.shared:
            if (
                config.uses_etcd
                and await blocks.exchange(self._system, outcome.version, outcome) is None
            ):
                return True
            store.update(outcome=replace(outcome, shared=True))
        return is_new and bool(store.load().events) and config.reports

    async def _follow_group(self, config: Config) -> bool:
        """Unstage a version that the group must not start, and stage it again when it may.

        Returns whether the version on offer is blocked.
        """
        system = self._system
        store = Store(self._system)
        state = store.load()
        staged = state.candidate if Trial(system).phase is Phase.STAGED else None
        offered = staged or state.blocked
        if offered is None or not (config.uses_etcd or config.reboot_strategy == "fleet-lock"):
            return False
        if config.uses_etcd:
            reason = await blocks.exchange(system, offered.version)
        else:
            await asyncio.to_thread(self._report)
            reason = self._server_block
        if staged and reason:
            with progress.lock(system):
                start.review(system, staged.version, reason, partial(print, flush=True))
        elif not staged and reason == "":
            store.update(blocked=None)
            system.run(["systemctl", "start", "--no-block", "proa-update"], 60)
        return store.load().blocked is not None

    # --- The permission ---

    def _permission(self) -> Permission | None:
        saved = gates.read(self._system, manager.PERMISSION)
        names = Permission.__match_args__
        return Permission(**{name: str(saved.get(name, "")) for name in names}) if saved else None

    def _save(self, permission: Permission) -> None:
        content = json.dumps(asdict(permission)).encode()
        self._system.files.replace(self._system.path(manager.PERMISSION), content, 0o600)

    async def _forget_old_lock(self, config: Config) -> None:
        """Return a permission from a server or cluster that this machine does not use any more."""
        saved = self._permission()
        if saved is None:
            return
        used = saved.strategy == config.reboot_strategy
        if saved.strategy == "etcd-lock":
            # In a cluster, an operator's request takes turns with any strategy.
            used = joining.read_settings(self._system) is not None or (
                used and etcd_settings.own_etcd(self._system) is not None
            )
        if not used:
            with contextlib.suppress(EtcdError, FetchError, MachineError):
                await self._release(saved, config)
            self._system.path(manager.PERMISSION).unlink(missing_ok=True)

    async def _ask_for_turn(self, config: Config, pending: Reboot) -> Wait | None:
        """Ask the other machines for permission, if this machine needs one."""
        system = self._system
        strategy = config.reboot_strategy
        # Operators also use this to reboot one machine of a cluster after another.
        clustered = joining.read_settings(system) is not None
        if pending.by and strategy != "fleet-lock" and clustered:
            strategy = "etcd-lock"
        saved = self._permission()
        strategy = saved.strategy if saved else strategy
        self._lock = connect(system, config, strategy, self._lock)
        if self._lock is None:
            return None
        new = Permission(
            strategy=strategy,
            ticket=secrets.token_hex(8),
            next=pending.next,
            boot=system.boot_id,
            group=config.group,
            fleet_lock=config.fleet_lock,
        )
        permission = replace(saved or new, next=pending.next)
        if saved is None:  # the power may fail before it is this machine's turn
            before = await asyncio.to_thread(observe.condition, system)
            permission = replace(permission, before=findings.dump(before))
        if permission != saved:
            self._save(permission)
        await protect_workload(self._lock, system)
        # After a reboot, an unhealthy machine keeps its permission.
        earlier = permission.boot != system.boot_id
        return await self._lock.take(pending, permission.ticket, keep=earlier)

    async def _release_after_reboot(self, config: Config) -> str:
        """Return the permission for the last reboot, or why this machine has to keep it."""
        saved = self._permission()
        if saved is None or saved.boot == self._system.boot_id:
            return await self._finish_without_permission(config)
        lock = self._connect(saved, config)
        problem = await asyncio.to_thread(_problem, self._system, saved)
        if problem := problem or await self._run_hooks_after(config):
            if lock:
                await lock.explain(saved.ticket, problem)
            return problem
        await asyncio.to_thread(self._report)
        await self._release(saved, config)
        return ""

    async def _finish_without_permission(self, config: Config) -> str:
        """Run post-reboot.d on a machine that takes no turns. Return why it still has to."""
        if not hooks.has_rebooted(self._system):
            return ""
        return _on_trial(self._system) or await self._run_hooks_after(config)

    async def _run_hooks_after(self, config: Config) -> str:
        return await asyncio.to_thread(hooks.after, self._system, config.hook_timeout)

    async def _cancel_turn(self, config: Config) -> str:
        """Undo the preparations of a reboot that does not happen now; return why that fails.

        Other machines may then go first, unless this one has to keep its permission.
        """
        problem = "" if hooks.has_rebooted(self._system) else await self._run_hooks_after(config)
        saved = self._permission()
        if saved is not None and saved.boot == self._system.boot_id:
            await self._release(saved, config)
        return problem

    async def _release(self, saved: Permission, config: Config) -> None:
        if lock := self._connect(saved, config):
            await lock.release(saved.ticket)
        self._system.path(manager.PERMISSION).unlink()

    def _connect(self, saved: Permission, config: Config) -> Lock | None:
        """Return what has given a permission."""
        then = replace(config, group=saved.group, fleet_lock=saved.fleet_lock)
        self._lock = connect(self._system, then, saved.strategy, self._lock)
        return self._lock

    async def wait(self, seconds: float) -> None:
        """Wait until this machine may have its turn or gets a request, for at most ``seconds``."""
        if self._lock is None or self._permission() is None:
            while seconds > 0 and self._system.text(gates.REQUEST) == self._request:
                await asyncio.sleep(min(seconds, 1))
                seconds -= 1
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
        return FleetLock(config.fleet_lock, config.group, system.text("/etc/machine-id"), system)
    if strategy != "etcd-lock":
        return None
    etcd_access = access.find(system)
    if not isinstance(lock, EtcdLock):
        lock = EtcdLock(Etcd(etcd_access.urls, etcd_access.context), etcd_access, config.group)
    lock.update(etcd_access, config.group)
    return lock


def _disarm(system: System) -> None:
    """Remove the boot entry of what is staged, unless the machine is rebooting."""
    trial = Trial(system)
    arguments = Arguments(system)
    armed = trial.phase is Phase.STAGED and trial.is_armed
    if (armed or arguments.are_armed) and _system_state(system) == "stopping":
        return
    if armed:
        trial.disarm()
    arguments.settle()


def _wait_for_boot(system: System, pending: Reboot) -> Wait | None:
    """Let a trial of kernel arguments end, and the commands of the cloud-config with new ones."""
    if not pending.waits_for_trial:
        return None
    if Arguments(system).on_trial:
        return Wait(_ARGUMENTS_ON_TRIAL, 5)
    if pending.arguments and _system_state(system) in ("initializing", "starting"):
        return Wait("the boot has not finished; see `systemctl list-jobs`", 5)
    return None


def _system_state(system: System) -> str:
    return system.run(["systemctl", "is-system-running"], 60).output.strip()


def _on_trial(system: System) -> str:
    """Return which trial has not ended yet, or ""."""
    phase = Trial(system).phase
    if phase.uncommitted or phase in (Phase.RETURNED, Phase.ROLLED_BACK):
        return "its version is on trial" if phase.uncommitted else "it has rolled back"
    return _ARGUMENTS_ON_TRIAL if Arguments(system).on_trial else ""


def _problem(system: System, saved: Permission) -> str:
    """Return what is worse on this machine than before its reboot, or ""."""
    if trial := _on_trial(system):
        return trial
    state = Store(system).load()
    if state.outcome and not state.outcome.shared:
        return "it has not reported its verdict yet"
    if saved.next in state.inconclusive:
        return ""  # the next machine shows whether the version is to blame
    before = findings.load(saved.before)
    now = {**observe.condition(system), **health_keys.departed(system, before or {})}
    return health.listed(health.judge(before, now, change=health.Change.TIME).worse)
