"""Set up a machine that `proa install` has added. Each function can be repeated at any time.

It applies the same steps as `proa deploy`, and enrols the machine between them.
"""

from __future__ import annotations

from collections.abc import Iterable

from proa.fleet import (
    access,
    cluster,
    desired,
    enrolment,
    network,
    plan,
    plan_cluster,
    session,
    watchers,
)
from proa.fleet.apply import Applier
from proa.fleet.candidate import Candidate
from proa.fleet.directory import AUTOMATIC, LOOPBACK_PORT, Fleet
from proa.fleet.first_machine import addresses, environment, signing
from proa.fleet.model import Desired, MachineStep, SendDirectory
from proa.fleet.session import Session
from proa.progress import Report, ignore, within
from proa.server.accounts import tokens
from proa.server.updates import autopilot
from proa.wire import tasks
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import Directory


def further_machine(candidate: Candidate, name: str) -> None:
    """Point a machine to the update server, enrol it, and let it join the cluster."""
    with session.opened(candidate.fleet) as machines:
        _enrol(candidate, machines, name)
        watchers.refresh(machines, candidate.progress.warn)
        if reason := machines.isolated.get(name):
            problem, _, hint = reason.partition("\n  ")
            raise UserError(f"{name} {problem}", hint=hint or None, kind=ErrorKind.UNREACHABLE)
        _join_cluster(candidate, machines, name)


def first_machine(candidate: Candidate) -> set[str]:
    """Start the update server and the autopilot. Return the machines that follow them now."""
    fleet = candidate.fleet
    with session.opened(fleet) as machines:
        with candidate.progress.step("Starting the update server") as step:
            first = machines.connect(fleet.first)
            state = machines.states[fleet.first]
            plan.check_count(fleet.deployed, [state])
            signing.catch_up(fleet, state)
            wanted = _desired(candidate)
            steps = [
                *plan.configure(wanted, fleet.first, state),
                *plan.update_server(wanted, state),
            ]
            _apply(candidate, machines, steps, step.report)
            access.log_in(fleet, first)
            access.wait_for_server(fleet)
        _enrol(candidate, machines, fleet.first)
        if candidate.options.signing:
            choose_signing(candidate, candidate.options.signing)
        channel = candidate.inputs.settings.channel
        login = "" if state.server.has_autopilot_login else _autopilot_login(fleet, channel)
        first.run(tasks.StartAutopilot(login))
        environment.try_webhooks(candidate.inputs.environment, first, state, candidate.progress)
        others = sorted(fleet.machines.keys() - {fleet.first})
        if others:  # before they follow it, so that their next message has its name
            machines.ask([fleet.first])
            watchers.refresh(machines, candidate.progress.warn)
        present = {fleet.first, *(name for name in others if _follows(candidate, machines, name))}
        for name, reason in machines.isolated.items():
            candidate.progress.warn(f"warning: {name} {reason}")
        _join_cluster(candidate, machines, fleet.first)
        return present


def choose_signing(candidate: Candidate, mode: str) -> None:
    """Record who signs releases. If that changes, change the keys and the first machine's copy."""
    fleet = candidate.fleet
    if mode == (fleet.signing or AUTOMATIC):
        with fleet.changing():
            fleet.signing = mode
        return
    with session.opened(fleet) as machines:
        machines.connect(fleet.first)
        state = machines.states[fleet.first]
        signing.catch_up(fleet, state)
        signing.choose(fleet, mode, candidate.keys, candidate.progress)
        keys = Directory.AUTOPILOT_KEYS
        step = SendDirectory(fleet.first, "the keys", keys, state.server.marks[keys])
        _apply(candidate, machines, [step], ignore)


def _enrol(candidate: Candidate, machines: Session, name: str) -> None:
    fleet = candidate.fleet
    wanted = _desired(candidate)
    with candidate.progress.step(f"Connecting {name} to the update server") as step:
        machine = machines.connect(name)
        state = machines.states[name]
        _apply(candidate, machines, plan.configure(wanted, name, state), step.report)
        enrolment.enrol(fleet, machine, state.machine_id)
        _join_network(candidate, machines, name)


def _join_network(candidate: Candidate, machines: Session, name: str) -> None:
    chosen = candidate.options.address
    installed = {}
    # The machines that follow a new first one keep their entries.
    if candidate.fleet.machines[name] == candidate.options.host:
        installed[name] = chosen and addresses.given(chosen)
    network.add(machines, name, installed, candidate.progress.warn)


def _join_cluster(candidate: Candidate, machines: Session, name: str) -> None:
    """Bring the cluster up to date. Raise :class:`UserError` if that fails for this machine."""
    wanted = _desired(candidate)
    if not plan_cluster.is_relevant(wanted, machines.states):
        return
    with candidate.progress.step(f"Adding {name} to the cluster") as step:
        failures = cluster.update(machines, wanted, within(step.report))
        for other in sorted(failures.keys() - {name}):
            step.report(f"warning: {other} {failures[other]}")
        if name in failures:
            problem, _, hint = failures[name].partition("\n  ")
            raise UserError(f"{name} {problem}", hint=hint or "correct that, and run `proa deploy`")
        if not (failures or machines.states.get(name, tasks.State()).cluster.is_configured):
            step.text = f"{name} is not in the cluster yet; `proa deploy` adds it"
    first = machines.states.get(wanted.first)
    has_three = len(wanted.settings) >= plan_cluster.MEMBERS and name != wanted.first
    if wanted.kubernetes and has_three and not (first and first.cluster.control_planes):
        candidate.progress.warn(
            "warning: Kubernetes does not answer yet, so no control plane was added;"
            " the next `proa deploy` does that"
        )


def _follows(candidate: Candidate, machines: Session, name: str) -> bool:
    """Point a machine to a new first one. Only the owner knows whether a silent one is lost."""
    try:
        _enrol(candidate, machines, name)
    except UserError as error:
        candidate.progress.warn(
            f"warning: {name} gets no updates: {error.message}\n"
            f"  If it returns, run: proa install core@{candidate.fleet.machines[name]}\n"
            f"  If it is lost, run: proa machines remove {name}"
        )
        return False
    return True


def _autopilot_login(fleet: Fleet, channel: str) -> str:
    with access.api(fleet) as server:
        # From now on, the server raises an alert if the autopilot never reports.
        server.call(autopilot.report_run, channel, True, autopilot.NOT_RUN_YET)
        new = server.call(tokens.create_token, "autopilot", tokens.Scope.SHIP, replaces=True)
    return f"PROA_SERVER=http://127.0.0.1:{LOOPBACK_PORT}\nPROA_TOKEN={new.token}\n"


def _desired(candidate: Candidate) -> Desired:
    directories = desired.directories(candidate.fleet, candidate.inputs)
    return desired.read(candidate.fleet, candidate.inputs, directories)


def _apply(
    candidate: Candidate, machines: Session, steps: Iterable[MachineStep], report: Report
) -> None:
    directories = desired.directories(candidate.fleet, candidate.inputs)
    applier = Applier(machines, candidate.work, within(report), directories, counts_changes=False)
    for step in steps:
        applier.apply(step)
