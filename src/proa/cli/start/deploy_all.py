"""``proa deploy`` without a file, in a fleet's directory."""

from __future__ import annotations

import argparse
import contextlib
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
from proa.wire.errors import ErrorKind

_LINES = {
    ChangeState.PLANNED: "  {machine}  would get {what}",
    ChangeState.SENT: "✓ {machine}  has {what}",
    ChangeState.UNDONE: "✗ {machine}  has not kept {what}: {reason}",
    ChangeState.UNREACHABLE: "✗ {machine}  was skipped: {reason}",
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
    statuses = {name: app_output.exit_status(app.results) for name, app in summary.apps.items()}
    if args.json:
        skipped = summary.plan.skipped
        options.show_json({"changes": summary.changes, "apps": statuses, "skipped": skipped})
    if warning := signing.reminder(fleet, datetime.now(UTC)):
        progress.warn(warning)
    return _exit_status(summary, max(statuses.values(), default=0))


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
    return of_apps or (
        ErrorKind.UNREACHABLE.exit_status if ChangeState.UNREACHABLE in states else 0
    )
