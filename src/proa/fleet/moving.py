"""Move an application between two machines of a fleet, and record that in the directory.

The machines decide and finish the move by themselves (:mod:`proa.machine.apps.move`). This computer
starts their tasks, and holds the requests on all machines while the application is stopped.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace

from proa.deploy import reachability, tasks
from proa.deploy.tasks import Listener
from proa.fleet import applications, inventory, maps, session
from proa.fleet.directory import AUTOMATIC, Fleet
from proa.fleet.session import Session
from proa.progress import Report, ignore
from proa.ssh.errors import Unreachable
from proa.ssh.machines import Machine
from proa.ssh.remote_hold import RemoteHold
from proa.wire import app_moves
from proa.wire.app_report import AppHealth
from proa.wire.app_settings import is_local
from proa.wire.apps import Action, Outcome, Stage, Task
from proa.wire.delays import Delays
from proa.wire.errors import ErrorKind, UserError
from proa.wire.fleet_map import FleetMap
from proa.wire.tasks import RemoveCopy
from proa.wire.text import printable

_UNDO_SECONDS = 30
"""For so long, a failed move waits until the destination has deleted its copy."""


@dataclass(frozen=True, kw_only=True)
class Moved:
    """The result of a move."""

    app: str
    source: str
    """It is "" if the application has been on the destination before the command."""
    destination: str
    is_dry_run: bool = False
    problem: str = ""
    """Why the application is not known to work on the destination, although it has moved."""
    data: tuple[str, ...] = ()
    """The volumes and directories that move, and of which the source keeps an outdated copy."""
    size: int = 0
    seconds: float = 0
    paused: float = 0
    """For how many of those seconds it was stopped."""
    delays: Delays = field(default_factory=Delays)
    domains: tuple[str, ...] = ()
    records: tuple[str, ...] = ()
    """The DNS records for the destination."""

    @property
    def ok(self) -> bool:
        return not self.problem

    @property
    def sentence(self) -> str:
        if self.problem:
            return f"{self.app} has moved to {self.destination}, but {self.problem}"
        if not self.source:
            return f"{self.app} runs on {self.destination} already."
        if self.is_dry_run:
            return f"{self.app} can move from {self.source} to {self.destination}."
        noticed = self.delays.sentence
        if not self.delays.requests and self.delays.is_complete:
            noticed = f"It was stopped for {self.paused:.0f} s."
        return f"{self.app} runs on {self.destination}. {noticed}"


def move(
    fleet: Fleet,
    app: str,
    source: str,
    destination: str,
    listener: Listener,
    *,
    dry_run: bool = False,
) -> Moved:
    """Move an application, or raise :class:`UserError`. Without ``source``, it has one machine."""
    began = time.monotonic()
    with session.opened(fleet) as machines:
        usual = fleet.apps[app].machines if app in fleet.apps else []
        maps.ask(machines, [destination, source, *usual, fleet.first])
        maps.ask(machines, maps.concerned(maps.merged(machines.states.values()), app))
        known = maps.merged(machines.states.values())
        _check_machine(machines, destination)
        for name in () if known.copies(app) else usual:  # release 0.3.0 writes no entries
            _check_machine(machines, name)
        source = choose_source(known, app, source, destination)
        moved = Moved(app=app, source=source, destination=destination, is_dry_run=dry_run)
        if source:
            _check_machine(machines, source)
            holds = app_moves.holds(known, app)
            maps.ask(machines, [name for name, _ in holds])
            moved = _Move(machines, moved, holds, listener).run()
        else:
            moved = replace(moved, problem=_problem(machines.machines[destination], app, listener))
        if not dry_run:
            _record(machines, moved, listener.note)
    return replace(moved, seconds=time.monotonic() - began)


def choose_source(known: FleetMap, app: str, source: str, destination: str) -> str:
    """Return the machine that an application leaves, or "" if it has left for the destination."""
    running = sorted(known.copies(app))
    if not running:
        hint = "`proa apps` lists the applications, and `proa deploy` connects the machines"
        raise UserError(f"{app} runs on no machine of the private network", hint=hint)
    if destination in running:
        if app_moves.successor(known, app, source) == destination or running == [destination]:
            return ""
        hint = f"to drop another copy, run `proa apps remove {app} --on MACHINE`"
        raise UserError(f"{app} runs on {destination} already", hint=hint)
    if source in running or not (source or running[1:]):
        return source or running[0]
    hint = f"name the one that it leaves, such as --from {running[0]}"
    raise UserError(f"{app} runs on {', '.join(running)}", hint=hint, kind=ErrorKind.USAGE)


def _check_machine(machines: Session, name: str) -> None:
    if name not in machines.states:
        hint = "a move needs both machines; for a lost one, see `proa machines empty --help`"
        raise Unreachable(machines.unreachable.get(name, f"{name} is unknown"), hint=hint)
    if machines.machines[name].is_earlier_release:
        raise UserError(f"the release of {name} is too old for a move", hint=tasks.UPDATE_HINT)


def _problem(machine: Machine, app: str, listener: Listener) -> str:
    """Return why an application does not work on the machine that it has moved to, or ""."""
    tasks.inspect([machine], app, listener)  # like any task, it ends an interrupted move
    rows = json.loads(machine.output(["proactl", "apps", "list", "--json"]))
    row = next((row for row in rows if row["name"] == app), {"health": "missing", "detail": ""})
    if row["health"] == AppHealth.HEALTHY:
        return ""
    return f"is {row['health']} there: {row['detail']}".removesuffix(": ")


class _Move:
    """The tasks of both machines, and the holds of the requests."""

    def __init__(
        self,
        machines: Session,
        moved: Moved,
        holds: Sequence[tuple[str, str]],
        listener: Listener,
    ) -> None:
        self._machines = machines.machines
        self._moved = moved
        self._listener = listener
        self._clients = [pair for pair in holds if pair[1] != moved.app]
        self._forwarders = sorted({*holds, (moved.destination, moved.app)} - {*self._clients})
        self._holds: list[RemoteHold] = []
        self._delays = Delays()
        self._stack = contextlib.ExitStack()

    def run(self) -> Moved:
        moved = self._moved
        listener = self._listener
        source = self._machines[moved.source]
        destination = self._machines[moved.destination]
        tasks.inspect([source, destination], moved.app, listener)  # it waits for other changes
        task = Task(
            action=Action.MOVE,
            name=moved.app,
            user=tasks.user(),
            peer=destination.name,
            token=secrets.token_hex(16),
            is_dry_run=moved.is_dry_run,
        )
        receiving = replace(task, action=Action.RECEIVE, peer=source.name)
        arrival = _in_background(destination, receiving, listener.note)
        with self._stack, listener.working(source.name) as progress:
            left = source.perform(task, progress, listener.note, on_stage=self._follow)
            self._release()
        if not left.is_good:
            with contextlib.suppress(TimeoutError, UserError):
                arrival.result(_UNDO_SECONDS)
            raise _failure(moved, left)
        delays = sum((hold.delays for hold in self._holds), self._delays)
        moved = replace(moved, data=left.changes, size=left.size, paused=left.paused, delays=delays)
        with listener.working(destination.name) as progress:
            if not moved.is_dry_run:
                progress("checking that it keeps running")
            return self._with_verdict(moved, arrival)

    def _follow(self, stage: Stage) -> None:
        if stage is Stage.COPIED:
            # The requests in progress of the clients still need the application.
            for pairs in (self._clients, self._forwarders):
                with ThreadPoolExecutor(8) as pool:
                    list(pool.map(self._try_hold, pairs))
            self._hold(self._moved.source, self._moved.app)  # now the source goes on
        elif stage is Stage.SWITCHED:
            self._release()

    def _try_hold(self, pair: tuple[str, str]) -> None:
        name, app = pair
        try:
            self._hold(name, app)
        except UserError as error:
            self._listener.note(f"the requests of {app} on {name} may fail: {error.message}")
            self._delays = Delays(is_complete=False)

    def _hold(self, name: str, app: str) -> None:
        if name not in self._machines:
            raise Unreachable(f"{name} cannot be reached")
        self._holds.append(self._stack.enter_context(self._machines[name].holding(app)))

    def _release(self) -> None:
        for hold in reversed(self._holds):
            hold.release()

    def _with_verdict(self, moved: Moved, arrival: Future[Outcome]) -> Moved:
        try:
            arrived = arrival.result()
        except UserError as error:
            arrived = Outcome(name=moved.app, verdict=None, reason=error.message)
        if moved.is_dry_run:
            return moved
        if not arrived.is_good:
            problem = f"has not confirmed that it runs: {arrived.reason}; `proa apps` shows that"
            return replace(moved, problem=f"{moved.destination} {problem}")
        for reason in arrived.unchecked:
            self._listener.note(f"{moved.app} was checked only after it had moved: {reason}")
        names = (url.partition("://")[2].partition("/")[0] for url in arrived.urls)
        domains = tuple(name for name in dict.fromkeys(names) if not is_local(name))
        host = self._machines[moved.destination].host
        addresses = [*sorted(reachability.resolve(host)), *arrived.addresses]
        way_back = f"`proa apps move {moved.app} {moved.source}` moves it back"
        return replace(
            moved,
            problem=arrived.problem and f"does not work: {arrived.problem}; {way_back}",
            domains=domains,
            records=tuple(r for name in domains for r in reachability.records(name, [addresses])),
        )


def _in_background(machine: Machine, task: Task, note: Report) -> Future[Outcome]:
    """Start a task. Unlike the thread of a pool, this one does not delay an exit."""
    future: Future[Outcome] = Future()

    def perform() -> None:
        try:
            future.set_result(machine.perform(task, ignore, note))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=perform, daemon=True).start()
    return future


def _failure(moved: Moved, outcome: Outcome) -> UserError:
    lines = [*(f"│ {line}" for line in outcome.output), *outcome.hint.splitlines()]
    message = f"{moved.app} stays on {moved.source}: {outcome.reason}"
    return UserError(printable(message), hint="\n  ".join(map(printable, lines)) or None)


def _record(machines: Session, moved: Moved, warn: Report) -> None:
    """Tell the directory, this computer, the other machines and the autopilot."""
    fleet = machines.fleet
    machines.ask([name for name in (moved.source, moved.destination) if name])
    relayed = maps.relay(machines, warn=lambda text: warn(text.removeprefix("warning: ")))
    follow(fleet, relayed.fleet_map, ignore)
    if not moved.source:
        return
    inventory.remember(moved.app, [fleet.address(moved.source)], is_removed=True)
    inventory.remember(moved.app, [fleet.address(moved.destination)], is_copy=True)
    if fleet.first not in (moved.source, moved.destination):
        return
    if fleet.signing != AUTOMATIC and moved.source == fleet.first:
        machines.machines[fleet.first].run(RemoveCopy(moved.app))
        warn(f"updates are no longer tested with a copy of {moved.app}")
    elif fleet.signing != AUTOMATIC:
        warn(f"`proa deploy` gives the autopilot a copy of {moved.app}, to test updates with")
    applications.tell_watchers(fleet, warn)


def follow(fleet: Fleet, known: FleetMap, say: Report, *, dry_run: bool = False) -> None:
    """Let the directory name the machines to which its applications have moved."""

    def now(app: str) -> list[str]:
        pairs = ((old, app_moves.successor(known, app, old)) for old in fleet.apps[app].machines)
        return list(dict.fromkeys(new if new in fleet.machines else old for old, new in pairs))

    if all(now(app) == entry.machines for app, entry in fleet.apps.items()):
        return
    with contextlib.nullcontext() if dry_run else fleet.changing():
        for app, entry in fleet.apps.items():
            if (machines := now(app)) != entry.machines:
                say(f"{app} has moved, and runs on {', '.join(machines)} now.")
                entry.machines = machines
