"""``proa deploy`` without a file, in a fleet's directory."""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import sys
from collections.abc import Sequence
from datetime import UTC, datetime

from proa import paths
from proa.cli.common import app_output, options, progress
from proa.deploy.deployment import Deployed, DeployOptions
from proa.fleet import deployment, directory
from proa.fleet.apply import ChangeState, SentChange
from proa.fleet.deployment import Summary
from proa.fleet.directory import Fleet
from proa.fleet.first_machine import inputs, rescue, signing
from proa.release.keys import Keys
from proa.wire import app_backups
from proa.wire.errors import ErrorKind, UserError

_LINES = {
    ChangeState.PLANNED: "  {machine}  would get {what}",
    ChangeState.SENT: "✓ {machine}  has {what}",
    ChangeState.UNDONE: "✗ {machine}  has not kept {what}: {reason}",
    ChangeState.UNREACHABLE: "✗ {machine}  was skipped: {reason}",
    ChangeState.ISOLATED: "✗ {machine}  {reason}",
    ChangeState.FAILED: "✗ {machine}  lacks {what}: {reason}",
}


def run(args: argparse.Namespace, deploy_options: DeployOptions) -> int:
    """Send all that has changed, and return the exit status."""
    fleet = directory.load()
    keys = Keys(fleet.keys, args.passphrase_file)
    if args.rescue:
        return _rescue(fleet, keys)
    new_signing = (args.signing, keys) if args.signing else None
    # With --json, only the summary is on stdout.
    with contextlib.redirect_stdout(sys.stderr if args.json else sys.stdout):
        summary = deployment.run(fleet, deploy_options, _Lines(), progress.TERMINAL, new_signing)
        if summary.has_changed_autopilot:
            print("If that changes the system, the autopilot ships it. See: proa status")
        if not summary.changes and not summary.apps:
            print("Nothing has changed." if summary.plan.is_complete else "Nothing was sent.")
    statuses = {name: app_output.deployment_status(app) for name, app in summary.apps.items()}
    if args.json:
        skipped = summary.plan.skipped
        options.show_json({"changes": summary.changes, "apps": statuses, "skipped": skipped})
    if warning := signing.reminder(fleet, datetime.now(UTC)):
        progress.warn(warning)
    return _exit_status(summary, max(statuses.values(), default=0))


def lacks_file(args: argparse.Namespace) -> UserError:
    """Return the error for options about one application, with the command for each."""
    fleet = directory.load()
    typed = shlex.join(args.typed[1:])
    if args.backup and app_backups.split(args.backup)[1]:  # this may be the log of a CI job
        typed = shlex.join(word.replace(args.backup, "REPOSITORY") for word in args.typed[1:])
    names = [args.name] if args.name in fleet.apps else list(fleet.apps)
    commands = {f"for {name}": _arguments(fleet, name) for name in names}
    if args.name not in fleet.apps:
        commands["for a new application"] = "COMPOSE-FILE"
    lines = (f"{what}: {paths.command()} deploy {file} {typed}" for what, file in commands.items())
    message = "these options need the application's Compose file"
    return UserError(message, hint="\n  ".join(lines), kind=ErrorKind.USAGE)


def _arguments(fleet: Fleet, name: str) -> str:
    """Return the arguments that name an application's files, as in its last deployment."""
    app = fleet.apps[name]
    first, *others = (os.path.relpath(fleet.directory / file) for file in app.files)
    words = [first, "--name", name]
    words += [word for file in others for word in ("-f", file)]
    words += [word for profile in app.profiles for word in ("--profile", profile)]
    for file in app.env_files:
        words += ["--env-file", os.path.relpath(fleet.directory / file)]
    return shlex.join(words)


def _rescue(fleet: Fleet, keys: Keys) -> int:
    collected = inputs.collect(fleet.directory)
    version = rescue.rescue(fleet, collected, keys, progress.TERMINAL)
    print(f"{fleet.first} starts {version} in its reboot window.")
    print(f"  then: {paths.command()} rollout start {collected.settings.channel} {version}")
    return 0


class _Lines:
    """Prints each result as it comes."""

    def changed(self, change: SentChange) -> None:
        details = f": {', '.join(change.details)}" if change.details else ""
        print(_LINES[change.state].format(**vars(change)) + details, flush=True)

    def for_app(self, machines: Sequence[str]) -> app_output.Printer:
        return app_output.Printer(machines, as_json=False)

    def deployed(self, deployed: Deployed) -> None:
        app_output.show_urls(deployed)


def _exit_status(summary: Summary, of_apps: int) -> int:
    states = {change.state for change in summary.changes}
    if ChangeState.UNDONE in states:
        return app_output.UNDONE
    is_incomplete = states & {ChangeState.UNREACHABLE, ChangeState.ISOLATED}
    if is_incomplete:
        return of_apps or ErrorKind.UNREACHABLE.exit_status
    return of_apps or (ErrorKind.FAILED.exit_status if ChangeState.FAILED in states else 0)
