"""`proa machines empty`: take all applications off a machine, whether it answers or not.

For a dead machine, the map changes before anything starts elsewhere, and the fleet's directory
changes last. So a repeated command finds whatever an interruption has left.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import time
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Protocol

from proa.deploy import backups, reachability, schedules, tasks
from proa.deploy.deployment import DeployOptions
from proa.deploy.tasks import Dialog, Result
from proa.fleet import (
    access,
    applications,
    inventory,
    maps,
    moving,
    packed,
    plan_emptying,
    session,
    watchers,
)
from proa.fleet.directory import Fleet
from proa.fleet.plan_emptying import AppStep, Situation, Treatment
from proa.fleet.session import Session
from proa.progress import Progress
from proa.wire.app_report import AppHealth
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import CheckPeers, ReserveApp

_PING_SECONDS = 5
_RESERVATION = "lost-applications"
"""It stands for all applications of dead machines. Deployments reserve their real names."""


@dataclass(frozen=True)
class Emptying:
    """What the command will do, and afterwards what it has done."""

    source: str
    is_dead: bool
    steps: Sequence[AppStep]
    failures: dict[str, str] = field(default_factory=dict)
    """Why the step of an application has failed."""
    records: Sequence[str] = ()
    """The DNS records that the domains of these applications should have now."""


class Owner(Dialog, Protocol):
    """A dialog that can also show the plan."""

    def approve(self, plan: Emptying) -> bool:
        """Show the plan, and return whether to go on."""

    def finished(self, step: AppStep, sentence: str, *, is_good: bool) -> None:
        """Receive the result of a step that no task of a machine describes."""


def run(fleet: Fleet, source: str, destination: str, owner: Owner, progress: Progress) -> Emptying:
    """Empty a machine. Without a ``destination``, the fleet must have only one other machine."""
    destination = _destination(fleet, source, destination)
    with session.opened(fleet) as machines, contextlib.ExitStack() as stack:
        with progress.announce("Asking the machines"):
            maps.ask(machines, fleet.machines)
            situation = _situation(machines, source, destination)
            _check_is_gone(machines, situation)
        steps = [_with_backup(machines, situation, s, owner) for s in plan_emptying.make(situation)]
        _warn_of_unknown(situation, steps, owner)
        plan = Emptying(source, situation.is_dead, steps)
        began = time.monotonic()
        if not owner.approve(plan):
            return plan
        if situation.is_dead:
            _reserve(machines, stack, owner)
            if time.monotonic() - began > _PING_SECONDS:  # it may have returned meanwhile
                _check_is_gone(machines, situation)
            _check_is_unchanged(machines, situation, steps)
            _hand_over(machines, situation, steps, progress)
        for step in steps:
            try:
                _apply(machines, situation, step, owner, progress)
            except UserError as error:
                if error.kind is ErrorKind.INTERRUPTED:
                    raise
                plan.failures[step.app] = error.message
                text = "; ".join(filter(None, (error.message, error.hint)))
                owner.finished(step, text, is_good=False)
        maps.relay(machines)
        if source == fleet.first and not situation.is_dead:
            watchers.refresh(machines, progress.warn)
        return replace(plan, records=_records(machines, situation, steps))


def check_before_removal(fleet: Fleet, names: Collection[str], progress: Progress) -> None:
    """Raise :class:`UserError` if a machine is up, and would take an application with it."""
    for name in sorted(fleet.machines.keys() & {*names} - {fleet.first}):
        command = f"proa machines empty {name}"
        with session.opened(fleet) as machines, progress.announce(f"Asking whether {name} is up"):
            maps.ask(machines, fleet.machines.keys() - {*names})
            known = maps.merged(machines.states.values())
            # The directory may be outdated, and release 0.3.0 writes no entries.
            places = [(app, {*entry.machines}) for app, entry in fleet.apps.items()]
            places += [(app, {*known.copies(app)}) for app in known.apps]
            lost = {app for app, own in places if name in own and own <= {*names}}
            if not (apps := ", ".join(sorted(lost))):
                continue
            if _witnesses(machines, name):
                raise UserError(
                    f"{name} is up, and no other machine runs {apps}",
                    hint=f"run `{command}` first; to remove it anyway, add --force",
                    kind=ErrorKind.WRONG_STATE,
                )
        progress.warn(f"warning: no other machine runs {apps}; to restore that, run `{command}`")


# --- Before anything changes --------------------------------------------------------------------


def _destination(fleet: Fleet, source: str, named: str) -> str:
    others = [name for name in fleet.in_order() if name != source]
    if not others:
        hint = "add one with `proa install`"
        raise UserError("the fleet has no other machine", hint=hint, kind=ErrorKind.WRONG_STATE)
    if named in others or (not named and len(others) == 1):
        return named or others[0]
    message = f"the applications of {source} cannot go to {named}"
    raise UserError(
        message if named else f"which machine gets the applications of {source}?",
        hint=f"add --to with one of these: {', '.join(others)}",
        kind=ErrorKind.USAGE,
    )


def _situation(machines: Session, source: str, destination: str) -> Situation:
    fleet = machines.fleet
    known = maps.merged(machines.states.values())
    if source not in fleet.machines and source not in known.machines:
        hint = f"its machines are {', '.join(fleet.machines)}"
        raise UserError(f"this fleet has no machine {source}", hint=hint, kind=ErrorKind.NOT_FOUND)
    if destination not in machines.states:
        raise UserError(
            f"{destination} does not answer: {machines.unreachable[destination]}",
            hint="check your own network, or name another machine with --to",
            kind=ErrorKind.UNREACHABLE,
        )
    return Situation(
        source=source,
        destination=destination,
        known=known,
        running={
            name: {app for app, present in state.apps.items() if present.revision}
            for name, state in machines.states.items()
        },
        listed={name: tuple(app.machines) for name, app in fleet.apps.items()},
        deployable={name for name in fleet.apps if packed.is_from_here(fleet, name)},
    )


def _check_is_gone(machines: Session, situation: Situation) -> None:
    """Raise :class:`UserError` if the source cannot be used, but shows any sign of life."""
    source = situation.source
    if not situation.is_dead:
        return
    hint = "a restore would lose its newer data; repair it, or power it off at your provider"
    reason = machines.unreachable.get(source, "")
    if reason and not access.NO_ANSWER.search(reason):
        raise UserError(
            f"{source} is up, but cannot be used: {reason}",
            hint=f"{hint}; if its address has another owner now, run `proa machines remove` first",
            kind=ErrorKind.WRONG_STATE,
        )
    if witnesses := _witnesses(machines, source):
        message = f"{source} does not answer this computer, but it answers {', '.join(witnesses)}"
        raise UserError(message, hint=hint, kind=ErrorKind.WRONG_STATE)


def _reserve(machines: Session, stack: contextlib.ExitStack, owner: Owner) -> None:
    """Wait until no other command empties a dead machine, and let later ones wait."""
    task = ReserveApp(_RESERVATION, tasks.user())
    for name in sorted(machines.states):  # in one order, so that two never wait for each other
        machine = machines.machines[name]
        with tasks.waiting(machine, owner) as progress:
            stack.enter_context(machine.reserved(task, progress))


def _check_is_unchanged(machines: Session, situation: Situation, steps: Sequence[AppStep]) -> None:
    """Raise :class:`UserError` if another command has taken over an application of the plan."""
    machines.ask(list(machines.states))
    now = _situation(machines, situation.source, situation.destination)
    for step in steps:
        # On the step's own machine, the restore of an interrupted command may have finished.
        takers = {*now.elsewhere(step.app)} - {*situation.elsewhere(step.app), step.to}
        if (moved_to := now.copy(step.app).moved_to) != situation.copy(step.app).moved_to:
            takers.add(moved_to or situation.source)
        if takers:
            message = f"another command has given {step.app} to {min(takers)} meanwhile"
            raise UserError(message, hint="when that has ended, repeat this command")


def _witnesses(machines: Session, name: str) -> list[str]:
    """Return the session's machines that reach another one in the private network."""

    def reaches_it(witness: str) -> bool:
        return not machines.machines[witness].run(CheckPeers((name,), _PING_SECONDS))

    with ThreadPoolExecutor(8) as pool:
        return list(itertools.compress(machines.states, pool.map(reaches_it, machines.states)))


def _with_backup(machines: Session, situation: Situation, step: AppStep, owner: Owner) -> AppStep:
    if step.treatment is not Treatment.RESTORE:
        return step
    outcome = backups.find(machines.machines[step.to], step.app, owner)
    if outcome and (backup := plan_emptying.choose_backup(situation, step.app, outcome.snapshots)):
        return replace(step, backup=backup, repository=outcome.repository)
    hint = (
        f"if it has backups, run `proa apps restore {step.app} --on {step.to} --from REPOSITORY`;"
        f" to begin without data, deploy its file to {step.to}; then repeat this command"
    )
    if outcome is None:
        return step.staying("it has data, and this computer knows no backups of it", hint)
    if not outcome.is_good:
        return step.staying(f"its backups cannot be read: {outcome.reason}", outcome.hint or hint)
    return step.staying("it has data, and no backup has been made yet", hint)


def _warn_of_unknown(situation: Situation, steps: Sequence[AppStep], owner: Owner) -> None:
    source = situation.source
    leaving = (step.app for step in steps if step.treatment is not Treatment.STAY)
    if situation.is_dead and any(
        source not in situation.known.apps.get(app, {}) for app in leaving
    ):
        owner.note(
            f"{source} may run Proa 0.3.0, which starts its applications again when it returns;"
            " delete it at your provider"
        )


# --- Changes ------------------------------------------------------------------------------------


def _hand_over(
    machines: Session, situation: Situation, steps: Sequence[AppStep], progress: Progress
) -> None:
    """Record in the map that applications have left the source, or raise :class:`UserError`."""
    missed = maps.relay(machines, plan_emptying.handover(situation, steps, time.time())).missed
    needed = situation.destination if situation.is_dead else situation.source
    if needed in missed:
        message = f"{needed} has not got the fleet's map: {missed[needed]}"
        raise UserError(message, hint="repeat this command", kind=ErrorKind.UNREACHABLE)
    for name in missed.keys() - {situation.source}:
        progress.warn(f"warning: {name} learns of this only when it reaches another machine")


def _apply(
    machines: Session, situation: Situation, step: AppStep, owner: Owner, progress: Progress
) -> None:
    fleet = machines.fleet
    source = situation.source
    match step.treatment:
        case Treatment.MOVE:
            moved = moving.move(fleet, step.app, source, step.to, owner)
            if not moved.ok:
                raise UserError(moved.sentence)
            owner.finished(step, moved.sentence, is_good=True)
        case Treatment.DROP:
            _drop(machines, situation, step, owner, progress)
            owner.finished(
                step, f"{step.app} runs on {step.to}, and no longer on {source}", is_good=True
            )
        case Treatment.RESTORE:
            _restore(machines, situation, step, owner)
        case Treatment.DEPLOY:
            _deploy(machines, situation, step, owner, progress)


def _drop(
    machines: Session, situation: Situation, step: AppStep, owner: Owner, progress: Progress
) -> None:
    others = [machines.machines[name] for name in situation.elsewhere(step.app)]
    if step.app in situation.running.get(situation.source, ()):
        source = machines.machines[situation.source]
        _check_is_healthy(machines, step)
        schedules.before_removal([source], [other.address for other in others], step.app, owner)
        # With the change, the copy loses the shared ports that its requests in progress need.
        with source.holding(step.app):
            _hand_over(machines, situation, [step], progress)
        # A machine retires what has left before it does any task.
        if tasks.inspect([source], step.app, owner)[0].previous:
            hint = f"run `proa apps remove {step.app} --on {source.name}`"
            raise UserError(f"the release of {source.name} cannot stop it in this way", hint=hint)
    schedules.after_loss(others, step.app, owner)
    _record(machines.fleet, step.app, situation.source, step.to)


def _check_is_healthy(machines: Session, step: AppStep) -> None:
    """Raise :class:`UserError` unless the copy that takes over works."""
    rows = json.loads(machines.machines[step.to].output(["proactl", "apps", "--json"]))
    if not any(row["name"] == step.app and row["health"] == AppHealth.HEALTHY for row in rows):
        hint = f"see `proa apps --on {step.to}`"
        raise UserError(f"{step.app} is not healthy on {step.to}", hint=hint)


def _restore(machines: Session, situation: Situation, step: AppStep, owner: Owner) -> None:
    assert step.backup is not None  # noqa: S101
    machine = machines.machines[step.to]
    results = []
    # This waits for a restore that an interrupted command has begun, which must not be replaced.
    if not tasks.inspect([machine], step.app, owner)[0].previous:
        # On a machine that has never had the application, any data in its place is another's.
        is_own = step.to in situation.known.apps.get(step.app, {})
        options = backups.RestoreOptions(step.repository, step.backup.id, is_confirmed=is_own)
        try:
            results.append(backups.restore(machine, step.app, options, owner)[0])
        except UserError as error:
            if error.kind is not ErrorKind.WOULD_LOSE_DATA:
                raise
            hint = f"use another machine, or run `proa apps restore {step.app} --on {step.to}`"
            raise UserError(f"{step.to} has other data in its place", hint=hint) from None
    maps.relay(machines)  # the next application may need its port
    if not results or results[0].outcome.verdict is not None:  # it has the data, even if it fails
        schedules.after_loss([machine], step.app, owner)
        _record(machines.fleet, step.app, situation.source, step.to)
    _check_results(results)
    if not results:
        _check_is_healthy(machines, step)
        owner.finished(step, f"{step.app} is restored on {step.to}", is_good=True)


def _deploy(
    machines: Session, situation: Situation, step: AppStep, owner: Owner, progress: Progress
) -> None:
    fleet = machines.fleet
    project = packed.load(fleet, step.app)
    if unset := ", ".join(sorted({*fleet.apps[step.app].variables} - project.variables.keys())):
        raise UserError(
            f"your shell does not set {unset}", hint="set that, and repeat this command"
        )
    others = situation.elsewhere(step.app)
    schedules.after_loss([machines.machines[name] for name in others], step.app, owner)
    _record(fleet, step.app, situation.source, "")  # or the deployment would wait for the source
    names = [*others, step.to]
    addresses = [fleet.address(name) for name in names]
    _check_results(
        applications.deploy(project, addresses, DeployOptions(), owner, progress).results
    )


def _check_results(results: Sequence[Result]) -> None:
    for result in results:
        outcome = result.outcome
        if outcome.problem or not outcome.is_good:
            problem = outcome.problem or outcome.reason
            raise UserError(f"{outcome.name} does not work on {result.machine}: {problem}")


def _record(fleet: Fleet, app: str, source: str, destination: str) -> None:
    """Let deployments go to the destination, if there is one, instead of the source."""
    if source in fleet.machines:
        inventory.remember(app, [fleet.address(source)], is_removed=True)
    with fleet.changing():
        if entry := fleet.apps.get(app):
            names = dict.fromkeys([*entry.machines, destination])
            entry.machines = [name for name in names if name not in ("", source)]


def _records(machines: Session, situation: Situation, steps: Sequence[AppStep]) -> list[str]:
    """Return the records of the domains that do not lead to exactly their machines."""
    known = maps.merged(machines.states.values())
    lines: list[str] = []
    for step in steps:
        copies = known.copies(step.app)
        if situation.source in copies:
            continue
        addresses = [
            [*sorted(reachability.resolve(machine.host)), *machines.states[name].network.addresses]
            for name, machine in machines.machines.items()
            if name in copies
        ]
        own = {address for of_machine in addresses for address in of_machine}
        for domain in sorted({domain for copy in copies.values() for domain in copy.domains}):
            if not (in_dns := reachability.resolve(domain)) or not in_dns <= own:
                lines += reachability.records(domain, addresses)
    return lines
