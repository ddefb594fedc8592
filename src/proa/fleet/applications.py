"""Deploy, restore or remove one application, and record its machines. A fleet is optional."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from proa.deploy import backups, deployment, rolling, schedules, tasks
from proa.deploy.deployment import Deployed, DeployOptions
from proa.deploy.project import Project
from proa.deploy.tasks import Dialog, Result
from proa.fleet import copies, directory, inventory, maps, packed, plan_apps, session
from proa.fleet.directory import MANUAL, Fleet
from proa.fleet.model import DeployApp
from proa.fleet.packed import PackedApp
from proa.progress import Progress, Report
from proa.ssh.address import Address
from proa.ssh.connection import work_directory
from proa.ssh.machines import Machine, connected
from proa.wire.apps import Risk
from proa.wire.errors import UserError
from proa.wire.tasks import AppState, RecordSource, RemoveCopy


def deploy(
    project: Project,
    addresses: Sequence[Address],
    options: DeployOptions,
    listener: Dialog,
    progress: Progress,
) -> Deployed:
    """Deploy a project to machines, as `proa deploy FILE` does."""
    fleet = None if options.only_secrets else directory.find()
    with work_directory() as work:
        if fleet and any(address.name in fleet.machines for address in addresses):
            return _deploy_in(fleet, project, addresses, options, work, listener, progress)
        upload = deployment.pack(project, options, work, listener.note)
        with connected(addresses) as machines:
            _check_and_remember(machines, upload, listener)
            results = deployment.send(machines, upload, listener)
            _assign_jobs(machines, upload, results, listener)
            return deployment.request_urls(machines, upload, results, progress)


def _deploy_in(
    fleet: Fleet,
    project: Project,
    addresses: Sequence[Address],
    options: DeployOptions,
    work: Path,
    listener: Dialog,
    progress: Progress,
) -> Deployed:
    members = [address.name for address in addresses if address.name in fleet.machines]
    earlier = fleet.apps[project.name].machines if project.name in fleet.apps else []
    app = packed.pack(fleet, project, members, options, work, listener.note)
    desired = packed.desired(fleet, app)
    left = [name for name in earlier if name not in members]
    with connected(addresses) as machines, session.opened(fleet) as others:
        with contextlib.suppress(UserError):  # the owner may be leaving them because they are lost
            others.ask(left)
        states = {machine.name: machine.state() for machine in machines if machine.name in members}
        running = {
            name: state.apps.get(project.name, AppState())
            for name, state in (states | others.states).items()
        }
        may_overwrite = Risk.OUTDATED in options.allowed
        step = plan_apps.deployment(desired, running, may_overwrite=may_overwrite)
        app = app.after(max(state.revision for state in running.values()))
        is_new = not any(running[name].revision for name in members)
        if before := [others.machines[name] for name in left if name in others.states]:
            app = _with_settings_from([*machines, *before], app, listener)
        elif left and is_new and "backup" not in {**project.x_proa, **options.settings}:
            listener.note(
                f"cannot ask {', '.join(left)} about backups; if it had any, add --backup"
            )
        deployed = apply(fleet, step, app, machines, listener, progress)
    if options.dry_run or not tasks.are_good(deployed.results):
        return deployed
    if left:
        stays = f"{project.name} stays on {', '.join(left)}"
        progress.warn(f"warning: {stays}, but gets no more deployments there")
    try:
        with session.first_machine(fleet) as first:
            copies.send(fleet, first, app, progress)
    except UserError as error:
        progress.warn(f"warning: the autopilot has no copy of this revision: {error.message}")
    if fleet.first in left or (is_new and fleet.first in members):
        tell_watchers(fleet, progress.warn)
    return deployed


def tell_watchers(fleet: Fleet, warn: Report) -> None:
    """Renew the message about a dead first machine, which names its applications."""
    from proa.fleet import watchers  # it loads the server's libraries

    with session.opened(fleet) as machines:
        watchers.refresh(machines, warn)


def _with_settings_from(machines: Sequence[Machine], app: PackedApp, listener: Dialog) -> PackedApp:
    """Add what only machines know: where the backups go, and the application's keys."""
    task = app.upload.task
    task = rolling.sync_revision(task, tasks.inspect(machines, task.name, listener))
    return replace(app, upload=replace(app.upload, task=task))


def apply(
    fleet: Fleet,
    step: DeployApp,
    app: PackedApp,
    machines: Sequence[Machine],
    listener: Dialog,
    progress: Progress,
) -> Deployed:
    """Apply a plan's step for an application, and record it in the fleet's directory."""
    upload = app.upload
    if warning := danger_to_fleet(fleet, app):
        listener.note(warning)
    _check_and_remember(machines, upload, listener)
    if upload.options.dry_run:
        return Deployed(deployment.send(machines, upload, listener))
    packed.note_attempt(fleet, app)
    others = inventory.others(step.app, [machine.address for machine in machines], ())
    with maps.around(fleet, step.app, [machine.name for machine in machines], progress.warn):
        results = deployment.send(machines, upload, listener, step.replaces)
    if tasks.are_good(results):
        packed.record(fleet, app, max(result.outcome.revision for result in results))
        for machine, result in zip(machines, results, strict=True):
            if machine.is_earlier_release:
                revision = result.outcome.revision
                machine.run(RecordSource(step.app, revision, upload.task.source_hash))
    _assign_jobs(machines, upload, results, listener, others)
    return deployment.request_urls(machines, upload, results, progress)


def _assign_jobs(
    machines: Sequence[Machine],
    upload: deployment.Upload,
    results: Sequence[Result],
    listener: Dialog,
    left: Sequence[Address] = (),
) -> None:
    """Let one machine of a good deployment run the scheduled jobs, and none that it has left."""
    if not upload.options.dry_run and tasks.are_good(results) and results[0].outcome.jobs:
        name = upload.task.name
        others = inventory.holders(name, [*(machine.address for machine in machines), *left])
        schedules.after_deployment(machines, [*left, *others], name, listener)


def danger_to_fleet(fleet: Fleet, app: PackedApp) -> str:
    """Return a warning if a container could sign releases, or ""."""
    power = app.upload.project.host_control
    if not power or fleet.signing == MANUAL or fleet.first not in app.entry.machines:
        return ""
    return (
        f"{power}, so it can read the signing key on {fleet.first}, and controls the whole fleet;"
        " run it on another machine, or run `proa deploy --signing manual`"
    )


def _check_and_remember(
    machines: Sequence[Machine], upload: deployment.Upload, listener: Dialog
) -> None:
    name = upload.task.name
    addresses = [machine.address for machine in machines]
    runs_elsewhere = bool(inventory.others(name, addresses, ()))
    deployment.check(machines, upload, listener, runs_elsewhere=runs_elsewhere)
    if not upload.options.dry_run:
        inventory.remember(name, addresses)


def restore(
    app: str,
    address: Address,
    options: backups.RestoreOptions,
    ssh: tuple[str, ...],
    listener: Dialog,
) -> tuple[Result, bool]:
    """Restore a backup. Return the result, and whether the application has moved to the machine."""
    relaying = maps.around(directory.find(), app, [address.name], listener.note)
    with connected([address]) as (machine,), relaying:
        result, is_new = backups.restore(machine, app, options, listener)
        if is_new:
            schedules.after_restore(machine, inventory.holders(app, [address]), app, listener)
    if not is_new:
        return result, False
    earlier = inventory.others(app, [address], ssh)
    serving = [other.name for other in earlier if _runs(app, other, listener)]
    inventory.remember(app, [address], is_copy=bool(serving))
    if serving:
        listener.note(
            f"{app} still runs on {', '.join(serving)}, and deployments still go there;"
            f" to change that, deploy to {address.name} by name"
        )
        return result, False
    if earlier:
        listener.note(f"deployments of {app} now go to {address.name}")
    if (fleet := directory.find()) and address.name in fleet.machines:
        for name in fleet.machines.keys() & {other.name for other in earlier}:
            listener.note(
                f"{name} starts {app} if it returns, until you run `proa machines empty {name}`"
            )
        with fleet.changing():
            if app in fleet.apps and address.name not in fleet.apps[app].machines:
                fleet.apps[app].machines.append(address.name)
    return result, True


def _runs(app: str, address: Address, listener: Dialog) -> bool:
    with contextlib.suppress(UserError), connected([address]) as machines:
        return bool(tasks.inspect(machines, app, listener)[0].previous)
    return False


def remove(app: str, addresses: Sequence[Address], listener: Dialog) -> list[Result]:
    """Remove an application from machines. With its last one, a fleet forgets it."""
    names = [address.name for address in addresses]
    relaying = maps.around(directory.find(), app, names, listener.note)
    with connected(addresses) as machines, relaying:
        schedules.before_removal(machines, inventory.holders(app, addresses), app, listener)
        results = rolling.remove(machines, app, listener)
    gone = [
        address
        for address, result in zip(addresses, results, strict=True)
        if result.outcome.is_good or not result.outcome.previous
    ]
    inventory.remember(app, gone, is_removed=True)
    if (fleet := directory.find()) and _forget(fleet, app, {address.name for address in gone}):
        with session.first_machine(fleet) as first:
            first.run(RemoveCopy(app))
    if fleet and fleet.server and fleet.first in {address.name for address in gone}:
        tell_watchers(fleet, listener.note)
    return results


def _forget(fleet: Fleet, app: str, machines: set[str]) -> bool:
    """Remove machines from an application's entry. Return whether they were its last ones."""
    with fleet.changing():
        if (entry := fleet.apps.get(app)) is None:
            return False
        entry.machines = [machine for machine in entry.machines if machine not in machines]
        if not entry.machines:
            del fleet.apps[app]
    return not entry.machines
