"""``proa deploy`` in a fleet's directory."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from proa import paths
from proa.cli.common import app_output, options, progress
from proa.deploy.project import Project
from proa.fleet import access, apps, changes, directory
from proa.fleet.changes import ChangeState, SentChange
from proa.fleet.directory import Fleet
from proa.fleet.first_machine import inputs, rescue, signing
from proa.machine.cloudconfig import seed
from proa.release.keys import Keys
from proa.ssh.machines import Address
from proa.wire import app_settings
from proa.wire.errors import ErrorKind, UserError

DeployApp = Callable[[argparse.Namespace, Project], int]

_LINES = {
    ChangeState.PLANNED: "  {machine}  would get {what}",
    ChangeState.SENT: "✓ {machine}  has {what}",
    ChangeState.UNDONE: "✗ {machine}  has not kept {what}: {reason}",
    ChangeState.UNREACHABLE: "✗ {machine}  was skipped: {reason}",
}


def run(args: argparse.Namespace, deploy_app: DeployApp) -> int:
    """Send all that has changed, and return the exit status."""
    fleet = directory.load()
    collected = inputs.collect(fleet.directory)
    keys = Keys(fleet.keys, args.passphrase_file)
    if args.rescue:
        version = rescue.rescue(fleet, collected, keys, progress.TERMINAL)
        print(f"{fleet.first} starts {version} in its reboot window.")
        print(f"  then: {paths.command()} rollout start {collected.settings.channel} {version}")
        return 0
    document = seed.read(fleet.cloud_config, progress.warn)["user-data"]
    projects = list(_projects(fleet))
    changed = [found for found in projects if apps.has_changed(fleet, found)]
    if args.signing:
        signing.choose(fleet, args.signing, keys, progress.TERMINAL)
    statuses: dict[str, int] = {}
    # With --json, only the summary is on stdout.
    with contextlib.redirect_stdout(sys.stderr if args.json else sys.stdout):
        dry_run = args.dry_run
        sent = _shown(
            changes.send_configuration(
                fleet, collected, document, progress.TERMINAL, dry_run=dry_run
            )
        )
        if all(change.state is not ChangeState.UNDONE for change in sent):
            sent += _shown(changes.send_cluster(fleet, collected, dry_run=dry_run))
            for found in changed:
                statuses[found.name] = deploy_app(_as_last_time(args, fleet, found), found)
            with access.connected(fleet, fleet.first) as first:
                for found in projects:
                    if not dry_run and found not in changed:  # a new first machine has no copies
                        apps.send_copy(fleet, first, found, progress.warn)
                given = _shown(
                    changes.send_inputs(fleet, first, collected, progress.TERMINAL, dry_run=dry_run)
                )
            if given and not dry_run:
                print("If that changes the system, the autopilot ships it. See: proa status")
            sent += given
        if not sent and not statuses:
            print("Nothing has changed.")
    if args.json:
        options.show_json({"changes": sent, "apps": statuses})
    remind(fleet)
    return _exit_status(sent, statuses)


def _as_last_time(args: argparse.Namespace, fleet: Fleet, found: Project) -> argparse.Namespace:
    """Return the arguments with an application's recorded settings, unless its file has them."""
    recorded = fleet.apps[found.name].settings
    settings = {key: recorded[key] for key in recorded if key not in found.x_proa}
    app_settings.read(settings)  # rejects any other key
    return argparse.Namespace(**vars(args) | settings | {"json": False})


def _projects(fleet: Fleet) -> Iterator[Project]:
    for name, app in fleet.apps.items():
        if not app.machines:
            progress.warn(f"warning: {name} has no machine; see `proa apps restore --help`")
        elif not apps.is_from_here(fleet, name):
            progress.warn(f"Skipping {name}, until you have run: proa deploy {app.files[0]}")
        else:
            found = apps.load(fleet, name)
            if unset := ", ".join(sorted({*app.variables} - found.variables.keys())):
                progress.warn(f"warning: skipping {name}, because your shell does not set {unset}")
            else:
                yield found


def _shown(coming: Iterable[SentChange]) -> list[SentChange]:
    sent = []
    for change in coming:
        print(_LINES[change.state].format(**vars(change)), flush=True)
        sent.append(change)
    return sent


def _exit_status(sent: Sequence[SentChange], statuses: Mapping[str, int]) -> int:
    states = {change.state for change in sent}
    if ChangeState.UNDONE in states:
        return app_output.UNDONE
    skipped = ErrorKind.UNREACHABLE.exit_status if ChangeState.UNREACHABLE in states else 0
    return max(statuses.values(), default=0) or skipped


def remind(fleet: Fleet) -> None:
    if warning := signing.reminder(fleet, datetime.now(UTC)):
        progress.warn(warning)


def after_deployment(
    found: Project, addresses: Sequence[Address], settings: Mapping[str, Any]
) -> None:
    """Record an application that runs on the fleet's machines, and tell the autopilot."""
    fleet = directory.load()
    if not (names := [address.name for address in addresses if address.name in fleet.machines]):
        return
    earlier = fleet.apps[found.name].machines if found.name in fleet.apps else []
    if left := ", ".join(name for name in earlier if name not in names):
        progress.warn(f"warning: {found.name} stays on {left}, but gets no more deployments there")
    apps.record(fleet, found, names, settings)
    try:
        with access.connected(fleet, fleet.first) as first:
            apps.send_copy(fleet, first, found, progress.warn)
    except UserError as error:
        progress.warn(f"warning: the autopilot has no copy of this revision: {error.message}")


def after_restore(name: str, addresses: Sequence[Address]) -> None:
    """Record the machines to which an application was restored."""
    fleet = directory.load()
    with fleet.changing():
        if app := fleet.apps.get(name):
            restored = {address.name for address in addresses} & fleet.machines.keys()
            app.machines += sorted(restored.difference(app.machines))


def after_removal(name: str, addresses: Sequence[Address]) -> None:
    """Forget an application when its last machine has removed it."""
    fleet = directory.load()
    gone = {address.name for address in addresses}
    with fleet.changing():
        if (app := fleet.apps.get(name)) is None:
            return
        app.machines = [machine for machine in app.machines if machine not in gone]
        if app.machines:
            return
        del fleet.apps[name]
    with access.connected(fleet, fleet.first) as first:
        apps.remove_copy(first, name)
