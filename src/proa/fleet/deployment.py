"""`proa deploy` without a file: ask the machines, make a plan, and apply it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

from proa.deploy import tasks
from proa.deploy.deployment import Deployed, DeployOptions
from proa.fleet import (
    access,
    applications,
    apply,
    cluster,
    copies,
    desired,
    maps,
    moving,
    packed,
    plan,
    session,
    watchers,
)
from proa.fleet.apply import Applier, ChangeState, SentChange
from proa.fleet.directory import Fleet
from proa.fleet.first_machine import environment, inputs, signing
from proa.fleet.model import (
    ConnectMachines,
    DeployApp,
    DesiredApp,
    MachineStep,
    Plan,
    RecordRevision,
    SendCopy,
    SendDirectory,
    SkipMachine,
)
from proa.fleet.packed import PackedApp
from proa.machine.cloudconfig import seed
from proa.progress import Progress, Report, ignore
from proa.release.keys import Keys
from proa.ssh.connection import work_directory
from proa.ssh.errors import Unreachable
from proa.wire import app_settings
from proa.wire.apps import Risk
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import Directory, State


class Listener(Protocol):
    """Shows what happens, while it happens."""

    def changed(self, change: SentChange) -> None:
        """Receive the result of a step on a machine."""

    def for_app(self, machines: Sequence[str]) -> tasks.Dialog:
        """Return the listener for a deployment to these machines."""

    def deployed(self, deployed: Deployed) -> None:
        """Receive the result of that deployment."""


@dataclass
class Summary:
    """What the command has done."""

    plan: Plan
    changes: list[SentChange] = field(default_factory=list)
    apps: dict[str, Deployed] = field(default_factory=dict)
    has_changed_autopilot: bool = False


def run(
    fleet: Fleet,
    options: DeployOptions,
    listener: Listener,
    progress: Progress,
    new_signing: tuple[str, Keys] | None = None,
) -> Summary:
    """Send all that differs between the directory and the machines."""
    collected = inputs.collect(fleet.directory)
    for warning in environment.warnings(collected.environment):
        progress.warn(warning)
    if warning := environment.git_warning(fleet.directory):
        progress.warn(warning)
    document = seed.read(fleet.cloud_config, progress.warn)["user-data"]
    may_overwrite = Risk.OUTDATED in options.allowed
    with work_directory() as work, session.opened(fleet) as machines:
        with progress.announce("Asking the machines"):
            machines.ask(fleet.in_order())
        if first := machines.states.get(fleet.first):
            signing.catch_up(fleet, first)
        known = maps.merged(machines.states.values())
        moving.follow(fleet, known, progress.warn, dry_run=options.dry_run)

        def make_plan(warn: Report) -> tuple[Plan, Applier]:
            apps = {name: _read_app(fleet, name, options, work, warn) for name in fleet.apps}
            directories = desired.directories(fleet, collected)
            wanted = replace(
                desired.read(fleet, collected, directories),
                cloud_config=document,
                apps=_in_order(apps),
                may_overwrite=may_overwrite,
            )
            readable = {name: app for name, (_, app) in apps.items() if app}
            applier = Applier(machines, work, progress, directories, readable)
            for_cluster = cluster.plan(machines, wanted)
            if for_cluster.warning:
                warn(for_cluster.warning)
            made = plan.make(wanted, machines.states, machines.unreachable, for_cluster.steps)
            return made, applier

        if new_signing:
            signing.require_offline_keys(fleet)
            make_plan(ignore)  # the keys must not change if the first machine will not get them
            if first is None:
                raise Unreachable(
                    machines.unreachable[fleet.first],
                    hint=f"`proa ssh {fleet.first} -- -v` shows why",
                )
            signing.choose(fleet, *new_signing, progress)
        steps, applier = make_plan(progress.warn)
        for reason in steps.skipped:
            progress.warn(reason)
        summary = _apply(steps, applier, listener, dry_run=options.dry_run)
        if first and not _has_missed(fleet.first, summary):
            machine = machines.machines[fleet.first]
            values = collected.environment
            environment.try_webhooks(values, machine, first, progress, dry_run=options.dry_run)
            if Directory.ENVIRONMENT in collected.directories and not options.dry_run:
                webhook = values.get(environment.WEBHOOK, "").strip()
                watchers.update(machines, webhook, progress.warn)
            if _restarts_server(steps) and not options.dry_run:
                _wait_for_server(fleet, progress)
        if may_overwrite and not options.dry_run:
            _catch_up_count(fleet, machines.states.values(), summary)
        return summary


def _restarts_server(steps: Plan) -> bool:
    sent = (step.directory for step in steps.steps if isinstance(step, SendDirectory))
    return Directory.ENVIRONMENT in sent


def _wait_for_server(fleet: Fleet, progress: Progress) -> None:
    """Raise :class:`UserError` unless the server starts. Only a person with a login can ask it."""
    with progress.announce("Waiting for the update server"):
        try:
            access.wait_for_server(fleet)
        except UserError as error:
            if error.kind is not ErrorKind.DENIED:
                raise


def _has_missed(name: str, summary: Summary) -> bool:
    """Return whether the command has stopped, or lost a machine, before that had its changes."""
    return any(
        change.state is ChangeState.UNDONE
        or (change.state is ChangeState.UNREACHABLE and change.machine == name)
        for change in summary.changes
    )


def _catch_up_count(fleet: Fleet, states: Iterable[State], summary: Summary) -> None:
    """Let a directory count as current once the machines match it, even if nothing was sent."""
    has_documents = (ChangeState.SENT, ChangeState.ISOLATED, ChangeState.FAILED)
    if all(change.state in has_documents for change in summary.changes):
        with fleet.changing():
            fleet.deployed = max(fleet.deployed, *(state.deployed for state in states))


def _in_order(apps: Mapping[str, tuple[DesiredApp, PackedApp | None]]) -> tuple[DesiredApp, ...]:
    clients = {
        name: app_settings.clients(app.upload.project.x_proa) if app else set()
        for name, (_, app) in apps.items()
    }
    return tuple(apps[name][0] for name in app_settings.clients_last(clients))


def _read_app(
    fleet: Fleet, name: str, options: DeployOptions, work: Path, warn: Report
) -> tuple[DesiredApp, PackedApp | None]:
    """Return what the plan must know about an application, and its files if they can be read."""
    entry = fleet.apps[name]
    unread = DesiredApp(name=name, machines=tuple(entry.machines), source_hash="")
    if not entry.machines:
        reason = f"warning: {name} has no machine; see `proa apps restore --help`"
        return replace(unread, skip_reason=reason), None
    reason = ""
    if not packed.is_from_here(fleet, name):  # this computer may have other secrets, or none
        reason = f"Skipping {name}, until you have run: proa deploy {entry.files[0]}"
    try:
        project = packed.load(fleet, name)
        note = ignore if reason else lambda text: warn(f"warning: {text}")
        app = packed.pack(fleet, project, entry.machines, options, work, note)
    except (UserError, OSError):
        if not reason:
            raise
        return replace(unread, skip_reason=reason), None
    if unset := ", ".join(sorted({*entry.variables} - project.variables.keys())):
        reason = reason or f"warning: skipping {name}, because your shell does not set {unset}"
    wanted = replace(
        packed.desired(fleet, app), skip_reason=reason, copy_mark=copies.mark(fleet, app)
    )
    return wanted, app


def _apply(steps: Plan, applier: Applier, listener: Listener, *, dry_run: bool) -> Summary:
    """Apply the steps in order. Skip a machine that is lost, and stop at a bad cloud-config."""
    summary = Summary(steps)
    fleet = applier.session.fleet
    lost: set[str] = set()
    for step in steps.steps:
        if isinstance(step, DeployApp):
            summary.apps[step.app] = _deploy(step, applier, listener)
        elif isinstance(step, ConnectMachines):
            for change in applier.connect(step, dry_run=dry_run):
                listener.changed(change)
                summary.changes.append(change)
        elif isinstance(step, RecordRevision):
            if not dry_run:
                packed.record_revision(fleet, step.app, step.revision)
        elif step.machine not in lost and not _is_copy_of_failure(step, summary):
            change = apply.preview(step) if dry_run else _unless_lost(step, applier)
            if change.what:
                listener.changed(change)
                summary.changes.append(change)
            if change.state is ChangeState.UNDONE:
                break
            if change.state is ChangeState.UNREACHABLE:
                lost.add(step.machine)
            if change.state is ChangeState.SENT and isinstance(step, SendDirectory):
                summary.has_changed_autopilot = True
    return summary


def _deploy(step: DeployApp, applier: Applier, listener: Listener) -> Deployed:
    machines = [applier.session.machines[name] for name in step.replaces]
    deployed = applications.apply(
        applier.session.fleet,
        step,
        applier.apps[step.app],
        machines,
        listener.for_app(list(step.replaces)),
        applier.progress,
    )
    listener.deployed(deployed)
    return deployed


def _is_copy_of_failure(step: MachineStep, summary: Summary) -> bool:
    deployed = summary.apps.get(step.app) if isinstance(step, SendCopy) else None
    return deployed is not None and not tasks.are_good(deployed.results)


def _unless_lost(step: MachineStep, applier: Applier) -> SentChange:
    try:
        return applier.apply(step)
    except Unreachable as error:
        return apply.preview(SkipMachine(step.machine, error.message))
