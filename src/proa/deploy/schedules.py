"""Let exactly one machine of an application run its scheduled jobs.

Machines do not know each other, so the command that changes them chooses one. The previous one
stops before the next one starts.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from proa.deploy import tasks
from proa.deploy.tasks import Listener, Result
from proa.progress import ignore
from proa.ssh.address import Address
from proa.ssh.machines import Machine, connected
from proa.wire.apps import Action, Assignment, Task
from proa.wire.errors import ErrorKind, UserError

Known = Mapping[Machine, Assignment | None]
"""The machines that run an application, and what each has recorded."""


def after_deployment(
    machines: Sequence[Machine], others: Sequence[Address], app: str, listener: Listener
) -> None:
    """Keep the jobs on one of these machines, or move them there from one of the ``others``."""
    known = _ask(machines, app, listener)
    if runners := _runners(known):
        _assign(runners[0], known, app, listener)
        return
    with _reachable(others, app, listener) as (known_elsewhere, lost):
        names = {machine.name for machine in machines} | {address.name for address in others}
        named = {assignment.machine for assignment in known.values() if assignment} - {""}
        if (unknown := named - names) and not _runners(known_elsewhere):
            listener.note(
                f"the jobs of {app} stay on {min(unknown)}, which has not got this deployment; if"
                f" that machine is gone, run `proa apps schedule {app} --on {machines[0].name}`"
            )
            return
        _assign(machines[0], {**known, **known_elsewhere}, app, listener)
        _warn_of_lost(lost, app, listener)


def before_removal(
    machines: Sequence[Machine], others: Sequence[Address], app: str, listener: Listener
) -> None:
    """If one of these machines runs the jobs, move them to one of the ``others``."""
    if not others or not _runners(known := _ask(machines, app, listener)):
        return
    with _reachable(others, app, listener) as (staying, _):
        if staying:
            _assign((_runners(staying) or [*staying])[0], {**known, **staying}, app, listener)


def after_restore(
    machine: Machine, others: Sequence[Address], app: str, listener: Listener
) -> None:
    """Let a machine that is new to an application run its jobs, unless another one does."""
    if not machine.perform(Task(action=Action.SCHEDULE, name=app), ignore, listener.note).jobs:
        return
    if not others:  # it may be a copy of an application that runs elsewhere
        command = f"proa apps schedule {app} --on {machine.name}"
        listener.note(f"{machine.name} runs no jobs of {app} until you deploy, or run `{command}`")
        return
    with _reachable(others, app, listener) as (known, lost):
        chosen = (_runners(known) or [machine])[0]
        _assign(chosen, {**known, machine: None}, app, listener)
        if chosen is machine:
            _warn_of_lost(lost, app, listener)


def after_loss(machines: Sequence[Machine], app: str, listener: Listener) -> None:
    """Let the first of these machines run the jobs, unless one does, or they are turned off."""
    known = _ask(machines, app, listener)
    are_off = all(assignment and not assignment.machine for assignment in known.values())
    if _runners(known) or are_off:
        return
    chosen = next(iter(known))
    if chosen.perform(Task(action=Action.SCHEDULE, name=app), ignore, listener.note).jobs:
        _assign(chosen, known, app, listener)


def move(
    addresses: Sequence[Address], others: Sequence[Address], app: str, listener: Listener
) -> Result:
    """Let the first machine run the jobs, and no other one."""
    with (
        connected(addresses[:1]) as (machine,),
        _reachable([*addresses[1:], *others], app, listener) as (known, lost),
    ):
        known = {**known, **_ask([machine], app, listener)}
        if machine in known:
            _assign(machine, known, app, listener)
            _warn_of_lost(lost, app, listener)
        return tasks.operate(machine, Task(action=Action.SCHEDULE, name=app), listener)


def turn_off(addresses: Sequence[Address], app: str, listener: Listener) -> list[Result]:
    """Let these machines start no more jobs."""
    task = Task(action=Action.SCHEDULE, name=app, assignment=Assignment(is_here=False))
    with connected(addresses) as machines:
        return [tasks.operate(machine, task, listener) for machine in machines]


def run_now(addresses: Sequence[Address], app: str, job: str, listener: Listener) -> Result:
    """Run a job on the machine that runs the jobs, or else on the first one."""
    task = Task(action=Action.RUN, name=app, services=(job,))
    with _reachable(addresses if addresses[1:] else (), app, listener) as (known, _):
        if runners := _runners(known):
            return tasks.operate(runners[0], task, listener)
    with connected(addresses[:1]) as (machine,):
        return tasks.operate(machine, task, listener)


def _runners(known: Known) -> list[Machine]:
    return [machine for machine, assignment in known.items() if assignment and assignment.is_here]


def _ask(machines: Sequence[Machine], app: str, listener: Listener) -> Known:
    """Leave out the machines that do not run the application, and those of 0.3.0."""
    known = {}
    for machine in machines:
        with tasks.waiting(machine, listener) as progress:
            answer = machine.perform(
                Task(action=Action.SCHEDULE, name=app), progress, listener.note
            )
        if answer.is_good:
            known[machine] = answer.assignment
    return known


@contextlib.contextmanager
def _reachable(
    addresses: Sequence[Address], app: str, listener: Listener
) -> Iterator[tuple[Known, list[str]]]:
    """Yield what the machines have recorded, and the names of those that do not answer."""
    known: dict[Machine, Assignment | None] = {}
    lost = []
    with contextlib.ExitStack() as stack:
        for address in addresses:
            try:
                known |= _ask(stack.enter_context(connected([address])), app, listener)
            except UserError as error:
                if error.kind is ErrorKind.INTERRUPTED:
                    raise
                lost.append(address.name)
        yield known, lost


def _assign(chosen: Machine, known: Known, app: str, listener: Listener) -> None:
    wanted = Assignment(is_here=False, machine=chosen.name, has_others=len(known) > 1)
    covered: Mapping[str, float] = {}
    for machine, before in known.items():
        if machine is not chosen and (before and replace(before, covered={})) != wanted:
            after = _send(machine, app, wanted, listener)
            covered = after.covered if before and before.is_here else covered
    _send(chosen, app, replace(wanted, is_here=True, covered=covered), listener)
    if (runners := _runners(known)) and runners != [chosen]:
        listener.note(f"the jobs of {app} now run on {chosen.name}")


def _send(machine: Machine, app: str, assignment: Assignment, listener: Listener) -> Assignment:
    task = Task(action=Action.SCHEDULE, name=app, assignment=assignment)
    hint = f"run `proa apps schedule {app} --on {assignment.machine}`"
    try:
        with tasks.waiting(machine, listener) as progress:
            answer = machine.perform(task, progress, listener.note)
    except UserError as error:
        error.hint = f"no machine may be running the jobs of {app}; {hint}"
        raise
    if answer.assignment is None:
        message = f"{machine.name} cannot record where the jobs of {app} run: {answer.reason}"
        raise UserError(message, hint=hint)
    return answer.assignment


def _warn_of_lost(lost: Sequence[str], app: str, listener: Listener) -> None:
    for name in lost:
        listener.note(
            f"{name} does not answer, and may still run the jobs of {app}; if it returns, run"
            f" `proa apps schedule {app} --off --on {name}`"
        )
